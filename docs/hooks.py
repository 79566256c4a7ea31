"""MkDocs hooks that add the README, the studies and the files they link to to the site."""

import pathlib
import re
from typing import Any

import griffe
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = pathlib.Path(__file__).parent.parent
START = "start.md"  # Under its own name, the README would replace the index.
OTHERS = (
    *("CHANGELOG.md", "CITATION.cff", "CONTRIBUTING.md", "LICENSE"),
    *("colab/*.ipynb", "configs/*.py"),
    *("experiments/**/*.md", "experiments/**/*.png", "examples/*.md", "examples/*.py"),
)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds the files from outside docs/."""
    files.append(File.generated(config, START, abs_src_path=str(ROOT / "README.md")))
    for path in sorted(path for pattern in OTHERS for path in ROOT.glob(pattern)):
        name = path.relative_to(ROOT).as_posix()
        files.append(File.generated(config, name, abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Rewrites links between docs/ and the repository root as links within the site."""
    if "/" in page.file.src_uri:
        markdown = markdown.replace("](../../README.md", f"](../../{START}")
        return re.sub(r"\]\(((?:\.\./)+)docs/", r"](\1", markdown)
    return re.sub(r"\]\((\.\./|docs/)", "](", markdown).replace("](README.md", f"]({START}")


class Doctests(griffe.Extension):
    """Renders doctests as code. Markdown would treat ">>>" as a block quote."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Wraps each doctest of `obj` in a code fence."""
        if obj.docstring is not None:
            block = re.compile(r"^>>> .*?(?=\n\n|\Z)", flags=re.DOTALL | re.MULTILINE)
            obj.docstring.value = block.sub(r"```pycon\n\g<0>\n```", obj.docstring.value)
