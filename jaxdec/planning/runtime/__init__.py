"""Measures a cluster and predicts step times on it, for `jaxdec calibrate` and `jaxdec plan`."""
