#!/usr/bin/env bash
# Creates an emulated host, and keeps it until standard input closes. See tests/support/cluster.py.
# Usage: emulated_host.sh NAME HOSTS_FILE_CONTENT SHARED_FOLDER...
set -euo pipefail

if [ "$1" != --inside ]; then
  exec unshare --net --mount --uts --ipc bash "$0" --inside "$@"
fi
name=$2 table=$3
shift 3

hostname "$name"
ip link set lo up
for folder in /run /dev/shm /sys/fs/cgroup; do mount -t tmpfs -o mode=755 tmpfs "$folder"; done

replace() {
  echo "$2" >"/run/${1##*/}"
  mount --bind "/run/${1##*/}" "$1"
}
# A host of the same name is the same host, on which a killed job's lease is free at once.
boot=$(md5sum <<<"$name" | sed -E 's/(.{8})(.{4})(.{4})(.{4})(.{12}).*/\1-\2-\3-\4-\5/')
replace /proc/sys/kernel/random/boot_id "$boot"
replace /etc/hosts "$table"
replace /etc/nsswitch.conf $'passwd: files\ngroup: files\nhosts: files'

mkdir /run/home /run/tmp
for folder in "$@"; do
  if [[ $folder == /tmp/* ]]; then
    mkdir -p "/run$folder"
    mount --bind "$folder" "/run$folder"
  fi
done
mount --rbind /run/tmp /tmp

echo ready
read -r -t 1800 || true

# Power off: kill every process in this host's network namespace.
for process in /proc/[0-9]*; do
  if [[ $process != "/proc/$$" && $process/ns/net -ef /proc/$$/ns/net ]]; then
    kill -KILL "${process#/proc/}" 2>/dev/null || true
  fi
done
