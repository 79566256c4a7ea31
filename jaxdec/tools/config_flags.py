"""Finds --config, --config.FIELD and --trust_code in a command line, without importing JAX."""

import collections
import re
from collections.abc import Sequence
from typing import NamedTuple

from absl import flags

from jaxdec.errors import ConfigError

Given = Sequence[tuple[str, str | None]]  # Fields and their texts. A boolean may have no text.
TRUST_CODE = "--trust_code"  # It lets a run execute the code that its workdir stores.


class Flags(NamedTuple):
    """The parts of a command line."""

    name: str | None  # The value of the last --config.
    given: Given
    others: list[str]
    trusts_code: bool

    @property
    def words(self) -> list[str]:
        """The config's flags, each as one word."""
        named = [f"--config={self.name}"] * bool(self.name)
        return named + [word(*x) for x in self.given] + [TRUST_CODE] * self.trusts_code


def word(field: str, text: str | None) -> str:
    """Returns the flag that sets a field."""
    return f"--config.{field}" + ("" if text is None else f"={text}")


def split(argv: Sequence[str]) -> Flags:
    """Separates a config's flags from the other arguments, after reading any --flagfile.

    >>> split(["--config", "a", "--config.seed", "-1", "--noconfig.elastic", "--jobs=2"])[:3]
    ('a', [('seed', '-1'), ('elastic', 'false')], ['--jobs=2'])
    """
    try:
        words = collections.deque(flags.FlagValues().read_flags_from_files(argv))
    except flags.Error as error:
        raise ConfigError(f"{error}; check the path after --flagfile") from error
    name, given, others = None, [], []
    while words:
        first = re.sub(r"^--?no(config\.[^=]+)$", r"--\1=false", words.popleft())
        if not (found := re.fullmatch(r"--?config(?:\.([^=]+))?(?:=(.*))?", first, re.DOTALL)):
            others.append(first)
            continue
        field, text = found.groups()
        if text is None and words and not re.match(r"--|-[a-z]", words[0]):
            text = words.popleft()
        if field:
            given.append((field, text))
        else:
            name = text
    return Flags(name, given, [x for x in others if x != TRUST_CODE], TRUST_CODE in others)
