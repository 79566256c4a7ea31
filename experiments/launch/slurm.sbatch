#!/bin/bash
# Runs one task per host, with all of the host's GPUs. Without GPUs, pass --gpus-per-node=0.
# Usage: sbatch THIS_FILE (SCRIPT.py ... | train --config=NAME --workdir=DIR | check ...)
#SBATCH --job-name=jaxdec
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out
# The tasks get SIGTERM two minutes before the time limit. They save and exit with 75.
#SBATCH --signal=TERM@120

set -u

# A run warns if a save takes longer than the notice above.
JAXDEC_NOTICE_SECONDS=$(sed -n 's/^#SBATCH --signal=.*@\([0-9]*\).*/\1/p' "$0")
export JAXDEC_NOTICE_SECONDS

case ${1:-} in
*.py) ;;
*) set -- -m "${MODULE:-jaxdec}" "$@" ;;
esac

# Only processes that know this token can join the run.
JAXDEC_JOB_TOKEN=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
export JAXDEC_JOB_TOKEN

# When a task fails, the others name it and exit by themselves.
# Some sites would bind a task to one core, or drop variables such as WANDB_MODE.
srun --kill-on-bad-exit=0 --cpu-bind=none --export=ALL --label "${PYTHON:-python}" "$@" &
trap : TERM # At the time limit, this ends the wait for a late save, and the job is still requeued.
wait $!
code=$?
# 75: preempted, or a task was late. 143: SIGTERM arrived before Python had started, or had saved.
if ((code == 75 || code == 143)) && ((${SLURM_RESTART_COUNT:-0} < ${MAX_RESTARTS:-100})); then
  # A requeue would also revive a job that has been cancelled.
  case $(scontrol show job "$SLURM_JOB_ID") in
  *JobState=RUNNING* | *Reason=TimeLimit*) scontrol requeue "$SLURM_JOB_ID" ;;
  esac
fi
exit "$code"
