"""The commands `jaxdec hub`, `jaxdec status` and `jaxdec runs`."""
