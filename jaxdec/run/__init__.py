"""Builds a run from a config: its data, program, evaluator and traffic."""
