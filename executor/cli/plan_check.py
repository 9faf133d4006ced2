"""The plan-only mode of `check`, which validates just the settings, for example on a laptop."""

import shutil
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from executor.startup import plan as planning
from executor.startup.checks.memory import Verdict, host_fit, trainer_fit
from executor.startup.checks.preflight import check_settings
from executor.startup.checks.site import device_mismatch, installed_vllm
from executor.startup.dry_run import local_source
from libra.config.launchers import abilities_of
from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.system.slurm import commands


def why_plan_only(resolved: Resolved) -> str:
    """Return what this machine lacks to check more than the job's settings, or "" for a full check.

    A machine that could run or submit the job always gets the full check.
    """
    return _lacking(resolved) if _runs_on_another_machine(resolved) else ""


def why_script_only(resolved: Resolved) -> str:
    """Return why this machine cannot validate a Slurm job with its real model and vLLM, or "" if it can."""
    if not _has_weights(resolved):
        return "this machine does not have the model's weights"
    try:
        installed = installed_vllm(resolved, planning.find_vllm)
    except UserError:
        return "this machine has no vLLM"
    is_for_gpus = device_mismatch(resolved, installed)
    return "this machine has no GPU build of vLLM" if is_for_gpus else ""


def dry_run_lines(reason: str) -> list[str]:
    """Return the lines that list the checks which `submit --dry-run` skips.

    Args:
        reason: Why this machine cannot check the model and vLLM, or "".
    """
    lines = [
        "skipped: Slurm's acceptance of the script, shared folders, disk space, prompts, plug-ins and vLLM's options"
    ]
    if reason:
        lines.append(f"skipped: the weights, tokenizer, data and installed packages, because {reason}")
    return [*lines, "a real `submit` makes every check, and writes the paths of the machine on which it runs"]


def needs_several_nodes(resolved: Resolved) -> bool:
    """Return whether the job has several nodes and no explicit launcher, and so is meant for `submit`."""
    return resolved.experiment.cluster.num_nodes > 1 and resolved.spec.executor.launcher is None


def summary_of(verdicts: Sequence[Verdict]) -> str:
    """Return the first line of `check`, which counts the passed and skipped checks and the warnings."""
    counts = Counter(verdict.word for verdict in verdicts)
    return f"result       no errors; {counts['ok']} passed, {counts['warning']} warned, {counts['skipped']} skipped"


def plan_verdicts(plan: planning.RunPlan, reason: str) -> list[Verdict]:
    """Run the checks that need only the settings, and list the skipped ones. Failures raise UserError.

    `reason` says why checks are skipped.
    """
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
    """Return a warning if a multi-node job uses a single-machine launcher, or else ""."""
    cluster = plan.resolved.experiment.cluster
    if cluster.num_nodes == 1 or plan.abilities.spans_nodes:
        return ""
    return (
        f"`run` would need all {cluster.num_gpus} GPUs in one machine; "
        "for several, use `submit`, and `check --launcher slurm`"
    )


def _runs_on_another_machine(resolved: Resolved) -> bool:
    """Return whether the job needs GPUs that this machine neither has nor can request from Slurm."""
    launcher = abilities_of(resolved.private["executor"].launcher)
    if (
        resolved.experiment.hardware_config == "CPU"
        or not launcher.starts_engines
        or shutil.which("nvidia-smi")
    ):
        return False
    return not (launcher.needs_allocation and commands.is_here())


def _has_weights(resolved: Resolved) -> bool:
    source = local_source(resolved)
    return source is not None and any(source.folder.glob("*.safetensors"))


def _lacking(resolved: Resolved) -> str:
    """Describe what this machine lacks for a full check, or return ""."""
    if not _has_weights(resolved):
        return "this machine has no GPU and not the model's weights"
    with suppress(UserError):
        if installed_vllm(resolved, planning.find_vllm).version:
            return ""
    return "this machine has no GPU and no vLLM"
