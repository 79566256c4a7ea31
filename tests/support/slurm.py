"""Starts Slurm and munge on emulated hosts. `.ci/install-packages` installs them."""

import os
import shutil

from tests.support.cluster import require, until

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
# Each host claims four cores and four GPUs, which are only files.
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=host[0-{last}] CPUs=4 Gres=gpu:4
# An urgent job preempts the others. In the default partition, they get a notice and ten minutes.
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
KillWait=600
PartitionName=all Nodes=ALL Default=YES GraceTime=600
PartitionName=sudden Nodes=ALL PreemptMode=REQUEUE
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


def start(cluster):
    """Starts the controller on the head, and returns once all hosts accept jobs."""
    require(
        all(map(shutil.which, ("slurmctld", "slurmd", "munged"))),
        "Slurm is not installed; run .ci/install-packages",
    )
    cluster.environment["SLURM_CONF"] = "/run/slurm/slurm.conf"
    count = len(cluster.hosts)
    key, daemons = os.urandom(64), []
    for host in (cluster.head, *cluster.hosts):
        host.run("mkdir", "-p", "/run/munge", "/run/slurm/state", "/run/slurm/spool")
        host.path("/run/slurm/slurm.conf").write_text(CONFIG.format(last=count - 1))
        host.path("/run/slurm/gres.conf").write_text("Name=gpu File=/run/slurm/gpu[0-3]\n")
        for i in range(4):
            host.path(f"/run/slurm/gpu{i}").touch()
        host.path("/run/slurm/cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        host.path("/run/munge/key").write_bytes(key)
        files = ("--key-file=/run/munge/key", "--seed-file=/run/munge/seed")
        munge = host.start("munged", "--foreground", "--force", *files)
        until(host.path("/run/munge/munge.socket.2").exists, munge)
        daemons.append(host.start("slurmctld" if host is cluster.head else "slurmd", "-D"))
    states = ("sinfo", "--noheader", "--format=%D %t")
    until(lambda: cluster.head.run(*states) == f"{count} idle\n", *daemons)


def job(cluster, number):
    """Returns the fields that `scontrol show job` prints."""
    words = cluster.head.run("scontrol", "show", "job", number).split()
    return dict(word.split("=", 1) for word in words if "=" in word)
