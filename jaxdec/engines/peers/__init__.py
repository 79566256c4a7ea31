"""Training on machines that join and leave. `jaxdec.peers` has the protocol."""
