#!/usr/bin/env bash
# Runs PER_HOST processes per host with Open MPI 5. Process 0 is on the first host.
# With MIN_HOSTS=N, the job restarts by itself on the hosts that answer, if there are at least N.
# With UCX=1, MPI uses InfiniBand or RoCE through UCX, but the death of any process ends the job.
# Usage: bash THIS_FILE HOSTFILE (SCRIPT.py ... | train --config=NAME --workdir=DIR | check ...)
set -euo pipefail

hosts= # The number of hosts to use, or empty for all.
per_host=1
#{size}
per_host=${PER_HOST:-$per_host}

usage() {
  sed -n 's/^# Usage: /usage: /p' "$0" >&2
  exit 2
}

[ "$#" -ge 1 ] || usage
# A login by ssh does not activate the environment, whose Open MPI all hosts have at the same path.
beside=$(dirname "$(command -v mpirun)")/python
if [ "$(command -v python)" = "$beside" ]; then PYTHON=${PYTHON:-$beside}; fi
export PYTHON=${PYTHON:-python}
if [ -n "${MIN_HOSTS:-}" ]; then # That program runs this file once for each attempt.
  exec "$PYTHON" -m jaxdec.tools.launch.restarts "$MIN_HOSTS" "$hosts" "$per_host" "$0" "$@"
fi
hostfile=$1
shift
#{program}
case ${1:-} in
"") usage ;;
*.py)
  if [ "${JAXDEC_JOB_FILE:-once}" != once ]; then
    echo "note: under MIN_HOSTS, $1 must call jaxdec.initialize(), and is restarted when the hosts" \
      "change. fit then saves and resumes; a loop of your own must save on SIGTERM, and resume." >&2
  fi
  ;;
*) set -- -m "${MODULE:-jaxdec}" "$@" ;;
esac

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
[ -r "$hostfile" ] || usage
# PYTHON may be a script that prints lines of its own first, or a container without the file.
read_hosts=$("$PYTHON" -m jaxdec.tools.launch.hostfile --base64 "$(base64 <"$hostfile")")
first=$(tail -n 1 <<<"$read_hosts")
# Open MPI cannot parse the encodings and line endings that some editors write.
hostfile=$scratch/hosts
sed -n 's/^jaxdec host: //p' <<<"$read_hosts" >"$hostfile"
export JAXDEC_JOB_FILE=${JAXDEC_JOB_FILE:-once}
# A login by ssh has none of this shell's variables. Open MPI sends them unencrypted, so keys stay here.
settings=()
for name in $(compgen -e); do
  case $name in
  JAX_COORDINATOR_ADDRESS | JAX_LOCAL_DEVICE_IDS) ;;
  NCCL_* | RCCL_* | UCX_* | FI_* | HSA_* | XLA_* | JAX_* | TFDS_* | HF_HOME | HF_HUB_* | \
    WANDB_MODE | WANDB_BASE_URL | WANDB_ENTITY | JAXDEC_SERVICE_PORT | JAXDEC_JOB_FILE | \
    JAXDEC_JOB_ID | JAXDEC_RESTART_COUNT | \
    CUDA_VISIBLE_DEVICES | CUDA_DEVICE_ORDER | HIP_VISIBLE_DEVICES | ROCR_VISIBLE_DEVICES)
    settings+=(-x "$name")
    ;;
  esac
done
export JAX_COORDINATOR_ADDRESS="$first:${PORT:-9999}"
# Only processes that know this token can join the run.
JAXDEC_JOB_TOKEN=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
export JAXDEC_JOB_TOKEN

# A shell around each process reports its exit code, because mpirun with ULFM takes a death by a
# signal for a success. That death is passed on, so that the other processes can survive it.
# shellcheck disable=SC2016
report='trap : USR1 TERM; "$@"; code=$?
echo "jaxdec tells the job file {\"process\": $OMPI_COMM_WORLD_RANK, \"exit\": $code}" >&2
if [ "$code" -gt 128 ]; then kill -KILL $$; fi'
if [ "$JAXDEC_JOB_FILE" = once ]; then
  report+="; exit \$code"
else # Under MIN_HOSTS, mpirun must not answer a failure by killing the other processes.
  hosts=
fi
set -- sh -c "$report" sh "$PYTHON" "$@"

# After a network outage, mpirun waits for the unreachable hosts for about 15 minutes. The processes
# therefore announce their exit code on stderr, and this function records it.
verdict=$scratch/verdict
end="end of $scratch"
copy_errors() {
  trap '' TERM INT HUP USR1 USR2 PIPE
  while IFS= read -r line; do
    if [[ $line == *"$end" ]]; then
      printf %s "${line%"$end"}" >&2
      return
    elif [[ $line =~ jaxdec\ exits\ with\ ([0-9]+)\;\ mpirun ]]; then
      echo "${BASH_REMATCH[1]}" >>"$verdict"
      continue
    elif [[ $line =~ (.*)jaxdec\ tells\ the\ job\ file.*\"exit\":\ ([0-9]+) ]]; then
      if [ "${BASH_REMATCH[2]}" = 0 ]; then : >"$scratch/finished"; fi
      if [ "$JAXDEC_JOB_FILE" = once ]; then # Only the process's own unfinished line is shown.
        line=${BASH_REMATCH[1]}
        if [[ $line =~ (^|\<stderr\>:\ ?)$ ]]; then continue; fi
      fi
    elif [[ $line == *"has lost communication with a remote daemon"* ]]; then
      echo 75 >>"$verdict"
    fi
    printf '%s\n' "$line" >&2
  done
}
set +e
mkfifo "$scratch/errors"
# Open the pipe first. Otherwise copy_errors would block for ever if a signal ended this script here.
exec 3<>"$scratch/errors"
copy_errors <"$scratch/errors" 3>&- &
copier=$!

# Open MPI's fault tolerance excludes UCX. If UCX is named, MPI fails without it instead of using TCP.
mode=(--with-ft ulfm)
if [ "${UCX:-}" = 1 ]; then mode=(--mca pml ucx); fi

# Set the traps before mpirun starts, so that a signal never leaves it running. They only record the
# request, and the loop below acts on it.
stopped=0 pending=0
trap 'stopped=1 pending=1' TERM INT HUP USR1
trap 'echo 75 >>"$verdict"' USR2 # Ends the job without a checkpoint.

# mpirun answers SIGTERM by killing its processes within a second. So it runs in its own process
# group and gets SIGUSR1 instead, which it forwards: the processes save and exit with 75.
# TTY_COMPATIBLE=0 turns off the progress bar, which tagged output would print line after line.
set -m
mpirun "${mode[@]}" --hostfile "$hostfile" --map-by "ppr:$per_host:node" --bind-to none \
  ${hosts:+-n "$((hosts * per_host))"} \
  --tag-output -x TTY_COMPATIBLE=0 ${settings[@]+"${settings[@]}"} \
  -x JAXDEC_JOB_TOKEN -x JAX_COORDINATOR_ADDRESS "$@" </dev/null 2>&3 3>&- &
job=$!
set +m

children='' latest='' # mpirun's own, at the last two looks. Each leads a process group.
patience=25 # Five seconds, once the exit code is known.
while kill -0 "$job" 2>/dev/null; do
  children=$latest
  read -r latest <"/proc/$job/task/$job/children"
  if [ -s "$verdict" ] && ((patience-- == 0)); then kill -KILL -- "-$job"; fi
  sleep 0.2
  if ((pending)); then
    pending=0
    kill -USR1 "$job"
  fi
done 2>/dev/null
wait "$job" 2>/dev/null
code=$?
# mpirun leaves its processes running if it loses a host or is killed.
for child in $children $latest; do kill -KILL -- "-$child" 2>/dev/null; done
echo "$end" >&3
while kill -0 "$copier" 2>/dev/null; do wait "$copier"; done
if [ -s "$verdict" ] && ! ((stopped && code == 75)); then
  read -r code <"$verdict"
elif ((code == 0 && !stopped)) && [ "$JAXDEC_JOB_FILE" = once ] && [ ! -e "$scratch/finished" ]; then
  echo "error: all processes were killed; run the same command to resume from the latest checkpoint" >&2
  code=1
fi
# Processes that were still starting die of the signal.
if ((stopped && (code == 0 || code > 128))); then code=75; fi
exit "$code"
