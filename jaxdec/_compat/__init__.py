"""Keeps programs written for earlier versions working. New programs do not need this package."""
