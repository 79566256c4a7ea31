"""Stable parts that the papers do not need: peers, fine-tuning and the host engine.

They are maintained and tested, but not extended. A run imports only those that it uses.
"""
