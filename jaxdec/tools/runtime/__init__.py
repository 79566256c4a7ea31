"""Measures a cluster (`jaxdec calibrate`) and predicts step times on it (`jaxdec plan`)."""
