"""Compilation support: XLA options, scheduling of collectives and jaxpr transformations."""
