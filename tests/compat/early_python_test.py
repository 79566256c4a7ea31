"""Code keeps the digests that version 0.11.0 stored for it on Python 3.12.1."""

import json

import jaxdec
from jaxdec.identity import own_modules
from jaxdec.studies import edits

SOURCE = """def task(config):
    return f"{NAMES['a']!r:>{config['width']}} {f'{config}'}", f"it's {config['a']}"


NAMES = {"a": 1}
"""
STORED = "d39e9f68"  # Later Pythons put other quotes around these f-strings.


def test_a_file_with_f_strings_does_not_outdate_a_sweep(tmp_path):
    path = tmp_path / "mine.py"
    before = {str(path): {"digest": STORED}}
    path.write_text(SOURCE)
    assert edits.Edits(before).paths == []
    path.write_text(SOURCE.replace("width", "height"))
    assert edits.Edits(before).paths == [str(path)]


def test_a_module_with_f_strings_is_the_code_with_which_its_run_began(tmp_path):
    config, module = jaxdec.default_config(), tmp_path / "mine.py"
    config.task.file, config.task.source = "config.py", "from mine import task"
    saved = {"mine": f"mine ({STORED})", own_modules.USED: "any"}
    (tmp_path / own_modules.FILE).write_text(json.dumps(saved))

    def is_same(source):
        module.write_text(source)
        code = own_modules.Code({"mine": str(module)}.get)
        return code.of_workdir(config, tmp_path) == code.of_config(config)

    assert is_same(SOURCE)
    assert not is_same(SOURCE.replace("width", "height"))
