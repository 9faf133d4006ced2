"""Checks that run on the submitting host before a Slurm job is queued."""

import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from executor.startup.checks.memory import Verdict
from executor.startup.checks.mounts import mount_of, own_scratch
from executor.startup.checks.preflight import look_at_environment
from executor.startup.plan import RunPlan
from executor.system.launchers.containers import uses_container
from executor.tasks.tools.sandbox import NotConfined
from executor.tasks.tools.view import BadFolder
from libra.core.error_parts import OUT, Part, Subject
from libra.core.errors import UserError
from libra.system.slurm.clusters import clusters_asked
from libra.system.slurm.commands import ask, on_cluster


def cluster_hosts(options: Sequence[str] = ()) -> dict[str, str]:
    """Map each Slurm node's name to its short host name. The sbatch `options` select the cluster.

    Raises:
        UserError: If `sinfo` fails.
    """
    where = on_cluster(clusters_asked(options))
    listed = ask(["sinfo", *where, "--all", "--Node", "--noheader", "--format=%N %n"])
    rows = (line.split() for line in listed.splitlines())
    return {row[0]: row[-1].partition(".")[0] for row in rows if row}


def has_other_hosts(hosts: dict[str, str]) -> bool:
    """Return whether the cluster has any host other than this one."""
    return bool(set(hosts.values()) - {_this_host()})


def check_environment_ahead(plan: RunPlan, hosts: dict[str, str]) -> list[str]:
    """Check the environment on the submitting host, and return warnings about what may differ on the nodes.

    A login node may lack the compute nodes' network, namespaces or container runtime.

    Raises:
        UserError: If the job would show a model too much on any host, or on this one while there is no other.
    """
    held_out = plan.splits.held_out
    is_the_node = not has_other_hosts(hosts) and not uses_container(plan.slurm)
    try:
        look_at_environment(plan.environment)
        if held_out and is_the_node:
            look_at_environment(held_out.environment)
    except UserError as error:
        if isinstance(error, BadFolder) or (isinstance(error, NotConfined) and is_the_node):
            raise
        return [f"warning: the job will be rejected if this holds on its nodes too: {error}"]
    return []


def check_reach(
    plans: Sequence[RunPlan], experiment: Path, root: Path, hosts: dict[str, str]
) -> list[Verdict]:
    """Warn if compute nodes may be unable to access the job's paths, and raise UserError if they cannot."""
    verdicts, here = list[Verdict](), _this_host()
    if unknown := sorted(plans[0].slurm.addresses.keys() - hosts.keys()):
        found = f"Slurm has no node {unknown[0]}, so that address is not used; use the names that `sinfo -N` shows"
        verdicts.append(Verdict("slurm.addresses", "warning", found))
    if not has_other_hosts(hosts):
        return verdicts
    needed: list[tuple[Part, Path]] = [
        (OUT, root),
        ("the experiment", experiment),
        ("Python", Path(sys.prefix)),
    ]
    needed += [(Subject("executor.model_path"), plan.model_path) for plan in plans if not plan.repo_id]
    adapters = (plan.trainer.lora.adapter_path for plan in plans if plan.trainer.lora)
    needed += [(Subject("trainer.lora.adapter_path"), Path(each)) for each in adapters if each]
    named = ((key, getattr(plan.trainer.grpo, key)) for plan in plans for key in ("advantage", "loss"))
    needed += [(Subject(f"executor.trainer.grpo.{key}"), Path(name)) for key, name in named if ".py:" in name]
    for place, path in needed if here not in hosts.values() else ():
        if scratch := own_scratch(path):
            raise UserError(
                (place, f": {path} is in {scratch} of {here}, which the nodes cannot see"),
                fix="use a file system that all nodes share",
            )
    if (mount := mount_of(root)).is_local:
        found = (
            f"{root} is on {here}'s own disk ({mount.kind}); the job fails unless its nodes mount that too"
        )
        verdicts.append(Verdict("--out", "warning", found))
    return verdicts


def _this_host() -> str:
    return socket.gethostname().partition(".")[0]
