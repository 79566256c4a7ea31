"""Renews what is made from a user's arrays, after code that may have changed them in place.

NumPy reports no writes, and a view or its base can write to an array that is marked read-only.
Comparing the arrays would take as long as sending them to a device again.
"""

import functools
from collections.abc import Callable

_version = object()


def version() -> object:
    """Returns a value that is replaced whenever a function from `noting` has run."""
    return _version


def noting[**P, T](f: Callable[P, T]) -> Callable[P, T]:
    """Returns a function like the user's `f`, after which any array counts as changed."""

    def noted(*args: P.args, **kwargs: P.kwargs) -> T:
        global _version  # The arrays may belong to any run of the process.
        try:
            return f(*args, **kwargs)
        finally:
            _version = object()

    return noted


def cached[T](make: Callable[[], T]) -> Callable[[], T]:
    """Like `functools.cache`, but forgets the result when the arrays count as changed.

    >>> rows = [1, 2]
    >>> total = cached(lambda: sum(rows))
    >>> total(), rows.append(3), total(), noting(rows.append)(4), total()
    (3, None, 3, None, 10)
    """
    made, known = functools.cache(make), _version

    def current() -> T:
        nonlocal known
        if known is not _version:
            known = _version
            made.cache_clear()  # A device may have no room for both results.
        return made()

    return current
