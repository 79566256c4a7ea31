"""Asynchronous workers that average their models in pairs (AD-PSGD, arXiv 1710.06952)."""
