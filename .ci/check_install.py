"""Installs jaxdec as the README says, and checks that the README's examples reach their accuracy.

Run: python3.14 .ci/check_install.py [--uv=PATH] [SOURCE]

The Python that runs this file gets a new environment, without constraints. SOURCE is what pip
installs: this clone by default, or a wheel, or a URL such as git+file:///path/to/clone.
"""

import argparse
import json
import os
import pathlib
import platform
import re
import subprocess
import sys
import tempfile
import venv

ROOT = pathlib.Path(__file__).resolve().parent.parent
SHOWN = ("jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "numpy", "scipy")
# About two points below the usual accuracies. Without communication, compare reaches 0.948.
AT_LEAST = {"fit": 0.94, "compare": 0.96, "quickstart": 0.97}
PLAN = "jaxdec plan --config=gpt2_small:fast --target=cuda:a100:4x4 --link=25Gbit/s"
SAVE_ACCURACIES = """
import json, pathlib
gossip = [run.summary["eval/accuracy"] for run in study.results["gossip, one neighbour"]]
assert abs(state[0] - 3.5).max() < 0.1, state[0]  # The example of a transform.
found = {"fit": result.summary["eval/accuracy"], "compare": sum(gossip) / len(gossip)}
pathlib.Path("accuracies.json").write_text(json.dumps(found))
"""


def readme_examples() -> tuple[str, str]:
    """Returns the Python blocks of the README and its sequel as a program, and their commands."""
    text = "".join((ROOT / x / "README.md").read_text() for x in (".", "experiments/quickstart"))
    program = "\n".join(re.findall(r"```python\n(.*?)```", text, flags=re.DOTALL))
    shell = "".join(re.findall(r"```bash\n(.*?)```", text, flags=re.DOTALL))
    commands = "\n".join(line for line in shell.splitlines() if line.startswith("jaxdec "))
    return program, commands


def check(source: str, folder: pathlib.Path, uv: str | None) -> None:
    """Installs `source` into `folder` and runs the examples there, where the clone is not found."""
    name = f"Python {platform.python_version()}, {source}"
    venv.create(folder / "env", symlinks=True, with_pip=uv is None)
    variables = {k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "PIP_CONSTRAINT")}
    variables["PATH"] = f"{folder / 'env' / 'bin'}{os.pathsep}{variables['PATH']}"

    def run(*words: str, cwd: pathlib.Path = folder) -> str:
        done = subprocess.run(
            words, cwd=cwd, env=variables, capture_output=True, text=True, timeout=1200
        )
        if done.returncode:
            sys.exit(f"{done.stdout}{done.stderr}error: {name}: {' '.join(words)} failed")
        return done.stdout

    variables["VIRTUAL_ENV"] = str(folder / "env")
    pip = [uv, "pip"] if uv else ["pip"]
    run(*pip, "install", "--no-compile", source, cwd=ROOT)
    installed = json.loads(run(*pip, "list", "--format=json"))
    versions = {each["name"].lower().replace("_", "-"): each["version"] for each in installed}
    print(f"{name}:", ", ".join(f"{each} {versions[each]}" for each in SHOWN), flush=True)

    program, commands = readme_examples()
    (folder / "readme.py").write_text(program + SAVE_ACCURACIES)
    run("python", "readme.py")
    run("sh", "-ec", commands)
    run("sh", "-ec", "test -d model && jaxdec train --help | grep quickstart")
    run("sh", "-ec", f"{PLAN} | grep Verdict")
    found = json.loads((folder / "accuracies.json").read_text())
    found["quickstart"] = json.loads((folder / "q" / "summary.json").read_text())["eval/accuracy"]
    print(f"{name}: accuracy of", ", ".join(f"{k} {v:.4f}" for k, v in found.items()), flush=True)
    for example, least in AT_LEAST.items():
        if not found[example] >= least:
            sys.exit(f"error: {name}: the accuracy of {example} must be at least {least}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("source", nargs="?", help="a wheel, a folder or a URL; default: this clone")
    parser.add_argument("--uv", type=os.path.abspath, help="installs with this uv instead of pip")
    arguments = parser.parse_args()
    given = arguments.source
    if given and "://" not in given:
        given = os.path.abspath(given)  # pip would look up a bare name in its index
    with tempfile.TemporaryDirectory() as temporary:
        check(given or ".", pathlib.Path(temporary), arguments.uv)
