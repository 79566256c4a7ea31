"""Starts Slurm and munge on emulated hosts. `.ci/install-packages` installs them."""

import os
import shutil

from tests.cluster import require, until

CONFIG = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
StateSaveLocation=/run/slurm/state
SlurmdSpoolDir=/run/slurm/spool
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
# A requeued job is held until its credentials expire, which takes two minutes by default.
AuthInfo=cred_expire=10
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=host[0-1] CPUs=1
PartitionName=all Nodes=ALL Default=YES
"""


def start(cluster):
    """Starts the controller on the head, and returns once both hosts accept jobs."""
    require(
        all(map(shutil.which, ("slurmctld", "slurmd", "munged"))),
        "Slurm is not installed; run .ci/install-packages",
    )
    cluster.environment["SLURM_CONF"] = "/run/slurm/slurm.conf"
    key, daemons = os.urandom(64), []
    for host in (cluster.head, *cluster.hosts):
        host.run("mkdir", "-p", "/run/munge", "/run/slurm/state", "/run/slurm/spool")
        host.path("/run/slurm/slurm.conf").write_text(CONFIG)
        host.path("/run/slurm/cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        host.path("/run/munge/key").write_bytes(key)
        files = ("--key-file=/run/munge/key", "--seed-file=/run/munge/seed")
        munge = host.start("munged", "--foreground", "--force", *files)
        until(host.path("/run/munge/munge.socket.2").exists, munge)
        daemons.append(host.start("slurmctld" if host is cluster.head else "slurmd", "-D"))
    until(lambda: cluster.head.run("sinfo", "--noheader", "--format=%D %t") == "2 idle\n", *daemons)


def job(cluster, number):
    """Returns the fields that `scontrol show job` prints."""
    words = cluster.head.run("scontrol", "show", "job", number).split()
    return dict(word.split("=", 1) for word in words if "=" in word)
