"""Only tested versions can be installed. `.ci/check_install.py` tests the installation itself."""

import pathlib
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests import ROOT


def _pinned(name):
    """The versions of a package in the files of constraints/."""
    files = (ROOT / "constraints").glob("*.txt")
    pins = [line.partition("==") for path in files for line in path.read_text().splitlines()]
    return [Version(version) for each, _, version in pins if canonicalize_name(each) == name]


@pytest.mark.parametrize(
    "name", ["jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "grain", "nats-py"]
)
def test_an_upper_bound_is_the_newest_tested_version(name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    listed = sum(project["optional-dependencies"].values(), project["dependencies"])
    (allowed,) = {x.specifier for x in map(Requirement, listed) if x.name == name and not x.extras}
    bounds = {each.operator: Version(each.version) for each in allowed}
    newest = max(_pinned(name))
    upper = {"<=": newest}
    if name in ("flax", "optax"):  # Their patch releases are allowed.
        upper = {"<": Version(f"{newest.major}.{newest.minor + 1}")}
    assert bounds == {">=": min(_pinned(name))} | upper


@pytest.mark.parametrize(
    "script", ["find-python", "install-packages", "isolated", "run", "with-emulator"]
)
def test_ci_scripts_pass_shellcheck(script):
    shellcheck = pathlib.Path(sys.executable).with_name("shellcheck")
    done = subprocess.run([shellcheck, ROOT / ".ci" / script], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
