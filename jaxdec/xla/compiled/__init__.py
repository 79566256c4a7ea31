"""Reads compiled programs: their HLO, memory and transfers."""
