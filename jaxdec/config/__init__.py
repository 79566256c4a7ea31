"""Defines and validates config fields, and builds objects such as the topology from them."""
