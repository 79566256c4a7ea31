"""A model of step time, its calibration, and the planner that compares gossip with all-reduce."""
