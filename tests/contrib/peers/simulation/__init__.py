"""Runs the peers' real protocol code on a virtual clock, with a hub in memory.

python -m tests.contrib.peers.simulation KIND FIRST_SEED [COUNT] runs schedules of faults. With one
seed, it also prints what happened.
"""
