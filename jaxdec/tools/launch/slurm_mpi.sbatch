#!/bin/bash
# Runs one MPI process per node. Without GPUs, pass --gpus-per-node=0.
# With UCX=1, MPI uses InfiniBand or RoCE through UCX, but the death of any process ends the job.
# Usage: sbatch THIS_FILE (SCRIPT.py ... | train --config=NAME --workdir=DIR | check ...)
#SBATCH --job-name=jaxdec
#SBATCH --nodes=#{hosts}
#SBATCH --ntasks-per-node=#{per_host}
#SBATCH --gpus-per-node=#{gpus}
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out
# This script gets SIGTERM two minutes before the time limit. The processes save and exit with 75.
#SBATCH --signal=B:TERM@120

set -u
pending=0
trap 'pending=1' TERM # The loop below passes it on, also if it arrives before the job has started.

# A run warns if a save takes longer than the notice above.
JAXDEC_NOTICE_SECONDS=$(sed -n 's/^#SBATCH --signal=.*@\([0-9]*\).*/\1/p' "$0")
export JAXDEC_NOTICE_SECONDS
#{program}
# mpirun starts its daemons with srun, which some sites would bind to one core.
export SLURM_CPU_BIND=none
# mpirun and its daemons would answer Slurm's SIGTERM by killing their processes, so they block it.
shield='import os, signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])'
shield+='; os.execvp(sys.argv[1], sys.argv[1:])'
export PRTE_MCA_prte_launch_agent="python3 -c ${shield// /$'\t'} prted" # It is split at spaces.
# The notice of a preemption goes only to the job's steps, so an idle one passes it to this script.
# That step ends when its input is closed.
exec 3> >(
  srun --job-name=notice --overlap --nodelist="$SLURMD_NODENAME" --nodes=1 --ntasks=1 \
    --ntasks-per-node=1 cat
  if (($? == 143)); then kill -TERM $$; fi
)
listener=$!
# This engine needs mpirun. Its job script turns SIGUSR1 into a checkpoint.
script=$("${PYTHON:-python}" -m jaxdec launch --print=mpirun) || exit
hosts=$(mktemp)
trap 'rm -f "$hosts"' EXIT
scontrol show hostnames >"$hosts"
MIN_HOSTS='' PER_HOST=$SLURM_NTASKS_PER_NODE \
  python3 -c "$shield" bash -c "$script" mpirun.sh "$hosts" "$@" 3>&- &
job=$! code=
while kill -0 "$job"; do
  sleep 0.2
  if ((pending)); then
    pending=0
    kill -USR1 "$job"
    # At the time limit, Slurm would kill this script while it waits for a late save.
    if [[ $(scontrol show job "$SLURM_JOB_ID") == *Reason=TimeLimit* ]]; then code=75 && break; fi
  fi
done 2>/dev/null
if [[ -z $code ]]; then
  wait "$job"
  code=$?
fi
exec 3>&-
wait "$listener" 2>/dev/null
# 75: preempted, or a task was late. 138 or 143: the signal arrived while the job was still starting.
if ((code == 75 || code == 138 || code == 143)) && ((${SLURM_RESTART_COUNT:-0} < ${MAX_RESTARTS:-100})); then
  # A requeue would also revive a job that has been cancelled.
  case $(scontrol show job "$SLURM_JOB_ID") in
  *JobState=RUNNING* | *Reason=TimeLimit*) scontrol requeue "$SLURM_JOB_ID" ;;
  esac
fi
exit "$code"
