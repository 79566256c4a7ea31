"""A lazy import is postponed, and leaves the imports of other threads alone."""

import builtins
import fractions
import sys
from concurrent import futures

from jaxdec._lazy import lazy_imports


def test_a_module_is_imported_at_its_first_use(tmp_path, monkeypatch):
    (tmp_path / "postponed.py").write_text("VALUE = 3")
    monkeypatch.syspath_prepend(tmp_path)
    usual = builtins.__import__
    with lazy_imports():
        import postponed
    assert builtins.__import__ is usual
    assert "postponed" not in sys.modules
    assert postponed.VALUE == 3
    del sys.modules["postponed"]


def test_another_thread_imports_a_class_meanwhile():
    def import_class():
        from fractions import Fraction

        return Fraction

    with futures.ThreadPoolExecutor(1) as pool, lazy_imports():
        found = pool.submit(import_class).result()
    assert found is fractions.Fraction
