#!/usr/bin/env bash
# Runs PER_HOST processes per host with Open MPI 5. Process 0 is on the first host.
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
hostfile=$1
shift
#{program}
case ${1:-} in
"") usage ;;
*.py) ;;
*) set -- -m "${MODULE:-jaxdec}" "$@" ;;
esac

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# Open MPI cannot parse the carriage returns and byte order marks that Windows editors write.
if LC_ALL=C grep -q $'[\r\357]' "$hostfile"; then
  LC_ALL=C tr -d '\r\357\273\277' <"$hostfile" >"$scratch/hosts"
  hostfile=$scratch/hosts
fi
first=$(awk '{ sub(/(#|\/\/).*/, "") } NF { sub(/.*@/, "", $1); print $1; exit }' "$hostfile")
# A login by ssh has none of this shell's variables. Open MPI sends them unencrypted, so HF_TOKEN stays.
settings=()
for name in $(compgen -e); do
  case $name in
  JAX_COORDINATOR_ADDRESS | JAX_LOCAL_DEVICE_IDS) ;;
  NCCL_* | XLA_* | JAX_* | TFDS_* | HF_HOME | HF_HUB_* | JAXDEC_SERVICE_PORT) settings+=(-x "$name") ;;
  esac
done
# Nor does a login activate the environment, whose Open MPI all hosts have at the same path.
beside=$(dirname "$(command -v mpirun)")/python
if [ "$(command -v python)" = "$beside" ]; then PYTHON=${PYTHON:-$beside}; fi
export JAX_COORDINATOR_ADDRESS="$first:${PORT:-9999}"
# Only processes that know this token can join the run.
JAXDEC_JOB_TOKEN=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
export JAXDEC_JOB_TOKEN

# After a network outage, mpirun waits for the unreachable hosts for about 15 minutes. The processes
# therefore announce their exit code on stderr, and this function records it.
verdict=$scratch/verdict
copy_errors() {
  trap '' TERM INT HUP USR1
  while IFS= read -r line || [ -n "$line" ]; do
    printf '%s\n' "$line" >&2
    if [[ $line =~ jaxdec\ exits\ with\ ([0-9]+)\;\ mpirun ]]; then
      echo "${BASH_REMATCH[1]}" >>"$verdict"
    elif [[ $line == *"has lost communication with a remote daemon"* ]]; then
      echo 75 >>"$verdict"
    fi
  done
}

# mpirun answers SIGTERM by killing its processes within a second. So it runs in its own process
# group and gets SIGUSR1 instead, which it forwards: the processes save and exit with 75.
# TTY_COMPATIBLE=0 turns off the progress bar, which tagged output would print line after line.
set -m
mpirun --with-ft ulfm --hostfile "$hostfile" --map-by "ppr:$per_host:node" --bind-to none \
  ${hosts:+-n "$((hosts * per_host))"} \
  --tag-output -x TTY_COMPATIBLE=0 ${settings[@]+"${settings[@]}"} \
  -x JAXDEC_JOB_TOKEN -x JAX_COORDINATOR_ADDRESS "${PYTHON:-python}" "$@" \
  </dev/null 2> >(copy_errors) &
job=$!
set +em
stopped=0
trap 'stopped=1; kill -USR1 "$job" 2>/dev/null' TERM INT HUP USR1

patience=25 # Five seconds, once the exit code is known.
while kill -0 "$job" 2>/dev/null; do
  if [ -s "$verdict" ] && ((patience-- == 0)); then kill -KILL -- "-$job"; fi
  sleep 0.2
done 2>/dev/null
wait "$job"
code=$?
if [ -s "$verdict" ]; then read -r code <"$verdict"; fi
# Processes that were still starting die of the signal, which mpirun with ULFM reports as success.
if ((stopped && (code == 0 || code > 128))); then code=75; fi
exit "$code"
