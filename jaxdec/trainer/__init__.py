"""The entry points that train, and the one builder of their runs."""
