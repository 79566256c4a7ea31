"""`jaxdec.compare` and `jaxdec compare`: tables and figures for several runs."""
