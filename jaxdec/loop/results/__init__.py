"""The result of a run, in memory or loaded from its workdir."""
