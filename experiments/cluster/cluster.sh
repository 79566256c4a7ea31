#!/usr/bin/env bash
# Emulates a cluster on one Linux machine, with network namespaces and bandwidth-limited links.
#
#   experiments/cluster/cluster.sh HOSTS RATE COMMAND...
#
# runs COMMAND on every host under one mpirun (Open MPI 5). Each host's outgoing traffic is limited
# to RATE, in tc's notation (200mbit). Hosts are 10.77.0.1, 10.77.0.2, …, named node0, node1, …
# Needs root, iproute2 and util-linux. The kernel removes the namespaces when the command ends, so
# there is nothing to clean up, and several clusters can run at once.
set -euo pipefail

network=10.77.0

usage() {
  sed -n '2,10p' "$0" >&2
  exit 2
}

# Runs inside the cluster's namespaces. Creates the hosts and starts COMMAND on them.
cluster() {
  local hosts=$1 rate=$2 i table
  shift 2
  mount -t tmpfs tmpfs /run/netns
  ip link set lo up
  ip link add bridge type bridge
  ip addr add "$network.254/24" dev bridge
  ip link set bridge up
  table=/run/netns/hosts.txt
  # Host names come from that table only, so that no program tries to reach a DNS server.
  printf 'passwd: files\ngroup: files\nhosts: files\n' >/run/netns/nsswitch.conf
  mount --bind /run/netns/nsswitch.conf /etc/nsswitch.conf
  echo "127.0.0.1 localhost" >"$table"
  for ((i = 0; i < hosts; i++)); do echo "$network.$((i + 1)) node$i" >>"$table"; done
  for ((i = 0; i < hosts; i++)); do
    ip netns add "node$i"
    ip link add "port$i" type veth peer name eth0 netns "node$i"
    ip link set "port$i" master bridge up
    ip -n "node$i" addr add "$network.$((i + 1))/24" dev eth0
    ip -n "node$i" link set eth0 up
    ip -n "node$i" link set lo up
    ip netns exec "node$i" tc qdisc add dev eth0 root tbf rate "$rate" burst 2mbit latency 300ms
    # Every kernel allows reno in a namespace. The machine's default may be bbr, which leaves
    # a link idle for up to a fifth of the time where both ends send at once.
    ip netns exec "node$i" bash -c 'echo reno >/proc/sys/net/ipv4/tcp_congestion_control'
  done
  # Use a private TMPDIR, because mpirun names files by its PID, which is equal in every cluster.
  TMPDIR=/run/netns mpirun --allow-run-as-root --oversubscribe --bind-to none --with-ft ulfm -n "$hosts" \
    --mca btl tcp,self --mca pml ob1 --mca btl_tcp_if_include "$network.0/24" \
    --pmixmca ptl_tcp_if_include "$network.0/24" --prtemca oob_tcp_if_include "$network.0/24" \
    "$0" --host "$@"
}

# Gives a host its own hostname and /etc/hosts, which gloo and torch need, and one XLA thread.
host() {
  local node=node$OMPI_COMM_WORLD_RANK
  # shellcheck disable=SC2016  # expanded on the host
  NPROC=1 exec ip netns exec "$node" unshare --uts --mount bash -c \
    'hostname "$0"; mount --bind /run/netns/hosts.txt /etc/hosts; exec "$@"' "$node" "$@"
}

case ${1:-} in
--inside) cluster "${@:2}" ;;
--host) host "${@:2}" ;;
*)
  [[ $# -ge 3 && $1 =~ ^[0-9]+$ && $1 -ge 2 && $1 -le 200 ]] || usage
  for tool in ip tc unshare mpirun; do
    command -v "$tool" >/dev/null || { echo "error: $tool is missing; see $0's header" >&2; exit 2; }
  done
  [[ $EUID -eq 0 ]] || { echo "error: creating namespaces requires root" >&2; exit 2; }
  mkdir -p /run/netns
  exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" --inside "$@"
  ;;
esac
