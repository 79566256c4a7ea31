"""Passes that order a step's transfers and computation, so that they overlap or save memory."""
