"""Stores the description of a callback or of `scores`, and compares it with a later one.

A variable that changes while the function is used, such as a counter or a list, is its state. Paths
are stored as hashes, since the keys in them may be private.
"""

import functools
from collections.abc import Collection, Hashable, Mapping

from jaxdec.config import used_objects
from jaxdec.config.used_objects import Description, Path

Stored = Mapping[str, str | None]  # The digest of each value, by the key of its path.

_ADDED = "+"  # The path of an object ends in this if the object has gained an attribute.
key = functools.lru_cache(4096)(used_objects.short_hash)


def state(before: Description, after: Description) -> set[str]:
    """Returns the keys of the paths whose values have changed."""
    changed = {x for x in before if x not in after or before[x].digest != after[x].digest}
    added = {x for x in after.keys() - before.keys() if x[:-1] in before}
    return set(map(key, changed | added | {(*x[:-1], _ADDED) for x in added}))


def without(description: Description, keys: Collection[str]) -> Description:
    """Leaves out some paths, and all below them. The root always stays."""
    found: Description = {}
    for path, x in description.items():  # A value comes before its parts.
        if not path or (path[:-1] in found and key(path) not in keys):
            found[path] = x
    return found


def places(description: Description, keys: Collection[str]) -> set[Hashable]:
    """Returns `Value.places` of the paths in a result of `state`."""
    paths = (x for x in description if key(x) in keys or key((*x, _ADDED)) in keys)
    return {place for x in paths for place in description[x].places}


def stored(description: Description) -> dict[str, str | None]:
    """Returns a description for a file."""
    return {key(path): x.digest for path, x in description.items()}


def unhashed(description: Description) -> str | None:
    """Says which variable cannot be hashed, if any."""
    paths = (path for path, x in description.items() if x.digest is None)
    return next((f"{_named(path)} cannot be hashed" for path in paths), None)


def change(saved: Stored, now: Description) -> str | None:
    """Names a variable that differs from the saved one, or may differ."""
    paths = (path for path, x in now.items() if saved.get(key(path)) != x.digest)
    is_complete = saved.keys() <= set(map(key, now))
    found = next(map(used_objects.variable, paths), None if is_complete else "a removed variable")
    return found or unhashed(now)


def has_same_code(saved: Stored, now: Description) -> bool:
    """Returns whether the functions and classes are the same, whatever their variables hold."""
    code = {key(path): x.digest for path, x in now.items() if x.is_code}
    is_same_kind = key(("class",)) not in code.keys() - saved.keys()
    return is_same_kind and all(saved.get(name, x) == x for name, x in code.items())


def _named(path: Path) -> str:
    return used_objects.variable(path).replace("its code", "it")
