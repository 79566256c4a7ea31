"""Modules of version 0.1 whose functions are now methods of `Gossip`."""
