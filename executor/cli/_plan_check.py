"""Decide whether `check` can look only at the plan, as on a laptop, and give its verdicts then."""

import shutil
from contextlib import suppress

from executor.startup import plan as planning
from executor.startup._checks.memory import Verdict, host_fit, trainer_fit
from executor.startup._checks.preflight import check_settings
from executor.startup._checks.site import installed_vllm
from executor.startup._on_paper import local_source
from libra.config._launchers import abilities_of
from libra.config.resolve import Resolved
from libra.core.errors import UserError
from libra.system.slurm import commands


def why_plan_only(resolved: Resolved) -> str:
    """Say what this machine lacks, if it is not where the job runs either; empty if all can be checked here."""
    return _lacking(resolved) if _is_elsewhere(resolved) else ""


def plan_verdicts(plan: planning.RunPlan, reason: str) -> list[Verdict]:
    """Check what follows from the plan alone, and say what is left out and why. Raises UserError."""
    verdicts = [trainer_fit(plan), host_fit(plan), *check_settings(plan)]
    if local_source(plan.resolved) is None:
        unseen = (
            "its config.json is not here, so the shape is the cost model's and the context limit is unknown"
        )
        verdicts.append(Verdict("model", "skipped", unseen))
    if warning := one_machine_warning(plan):
        verdicts.append(Verdict("launcher", "warning", warning))
    later = f"{reason}; check weights, tokenizer, data, packages, disk and nodes where the job runs"
    return [*verdicts, Verdict("machine", "skipped", later)]


def one_machine_warning(plan: planning.RunPlan) -> str:
    """Say that a job for several nodes has a launcher for one machine; empty if it has not."""
    cluster = plan.resolved.experiment.cluster
    if cluster.num_nodes == 1 or plan.abilities.spans_nodes:
        return ""
    return (
        f"`run` would need all {cluster.num_gpus} GPUs in one machine; "
        "for several, use `submit`, and `check --launcher slurm`"
    )


def _is_elsewhere(resolved: Resolved) -> bool:
    """Whether the job is for GPUs that this machine neither has nor can ask Slurm for."""
    launcher = abilities_of(resolved.private["executor"].launcher)
    if (
        resolved.experiment.hardware_config == "CPU"
        or not launcher.starts_engines
        or shutil.which("nvidia-smi")
    ):
        return False
    return not (launcher.needs_allocation and commands.is_here())


def _lacking(resolved: Resolved) -> str:
    """Say what the whole check needs and this machine does not have; empty if it has all."""
    source = local_source(resolved)
    if source is None or not any(source.folder.glob("*.safetensors")):
        return "this machine has no GPU and not the model's weights"
    with suppress(UserError):
        if installed_vllm(resolved, planning.find_vllm).version:
            return ""
    return "this machine has no GPU and no vLLM"
