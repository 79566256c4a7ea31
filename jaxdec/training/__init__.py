"""The parts of a training run that all engines share."""
