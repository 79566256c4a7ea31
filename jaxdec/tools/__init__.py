"""The implementations of the `jaxdec` subcommands."""
