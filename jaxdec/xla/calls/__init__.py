"""Compiles and calls jitted functions: donation, static arguments and caching."""
