"""Training on machines that join and leave a run (`engine="peers"`)."""
