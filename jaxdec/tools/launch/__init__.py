"""`jaxdec launch`: starts the processes of a run on this machine, or prints a job file."""
