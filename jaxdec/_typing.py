"""Type aliases shared by the whole package."""

from typing import Any

type PyTree = Any
"""A nested container of arrays. Type checkers cannot express its structure."""
