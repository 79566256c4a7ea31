"""The `jaxdec` subcommands: their flags and output, and the launchers."""
