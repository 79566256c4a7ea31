"""Postpones slow imports until their first use."""

import builtins
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from etils.epy import lazy_imports_utils

_replacing = threading.Lock()


@contextlib.contextmanager
def lazy_imports() -> Iterator[None]:
    """Like `etils.epy.lazy_imports`, but affects only the calling thread.

    Under the original, another thread's `from module import Class` gets a broken placeholder, and
    JAX runs such statements while it traces.
    """
    thread = threading.get_ident()

    def import_(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() != thread:
            return usual(*args, **kwargs)
        return lazy_imports_utils._lazy_import(*args, error_callback=None, success_callback=None)

    with _replacing:
        usual, builtins.__import__ = builtins.__import__, import_
        try:
            yield
        finally:
            builtins.__import__ = usual
