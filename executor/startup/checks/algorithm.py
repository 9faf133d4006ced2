"""Preflight checks of a job's advantage estimator and loss."""

import json
import os
import pickle
import re
import subprocess
from dataclasses import asdict
from typing import Final

from executor.startup.checks.memory import Verdict
from executor.startup.plan import RunPlan
from executor.system.launchers.containers import uses_container
from libra.config.executor.trainer import ESTIMATORS, LOSSES
from libra.core.errors import UserError
from libra.job.deriving.trainer import SECTION
from libra.system.import_paths import import_path
from libra.usercode.shadowing import module_command

_NEEDS_GPU: Final = re.compile(r"cuda|nvidia|triton", re.IGNORECASE)


def try_plugins(plan: RunPlan) -> list[Verdict]:
    """Test a custom advantage estimator and loss on a small batch, raising UserError on failure.

    The test runs on the CPU, in the trainer's Python interpreter. A failure that may be due to the missing
    GPU is only a warning.
    """
    grpo, limit_s = plan.trainer.grpo, plan.config.engines.startup_timeout_s
    if grpo.advantage in ESTIMATORS and grpo.loss in LOSSES:
        return []
    if plan.on_slurm and uses_container(plan.slurm):
        return [Verdict("plug-ins", "skipped", "they run in the job's container")]
    argv = [
        *module_command(plan.config.trainer_python, "executor.trainer.algorithms.trial"),
        json.dumps(asdict(grpo)),
    ]
    argv.append(str(plan.resolved.experiment.n_samples))
    try:
        env = os.environ | {"PYTHONPATH": import_path(plan.config.trainer_python)}
        done = subprocess.run(argv, env=env, stdin=subprocess.DEVNULL, capture_output=True, timeout=limit_s)
    except subprocess.TimeoutExpired:
        raise UserError(
            f"{grpo.advantage} or {grpo.loss} hung for {limit_s:g} s; fix it", key=SECTION
        ) from None
    except OSError as error:
        return [
            Verdict("plug-ins", "skipped", f"executor.trainer_python does not start here ({error.strerror})")
        ]
    if done.returncode or not done.stdout.endswith(b"}\n"):
        last_error_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise UserError(
            f"{grpo.advantage} or {grpo.loss} ended with status {done.returncode} ({last_error_line}); fix it",
            key=SECTION,
        )
    answer = json.loads(done.stdout.splitlines()[-1])
    if error := answer.get("error"):
        if plan.layout.on_gpus and _NEEDS_GPU.search(error):
            return [Verdict("plug-ins", "warning", f"it may need a GPU: {error}")]
        raise pickle.loads(bytes.fromhex(answer["pickled"]))
    return [Verdict("plug-ins", *note.split(": ", 1)) for note in answer["notes"]]


def check_loss(plan: RunPlan) -> list[Verdict]:
    """Warn if the loss has the same gradient as the default loss, or lacks TRL's MoE load-balancing term.

    Only built-in losses are compared with the default.
    """
    grpo, lacks = plan.trainer.grpo, list[Verdict]()
    if grpo.convention == "trl" and plan.shape.num_experts:
        lacks.append(
            Verdict("loss", "warning", "unlike TRL, Libra adds no load-balancing loss for the router")
        )
    if grpo.loss not in ("gspo", "cispo") or grpo.mini_batches > 1 or not grpo.recompute_logprobs:
        return lacks
    found = (
        f"{grpo.loss} gives each token the default loss's gradient, because with one mini-batch every ratio is 1; "
        f"set trainer.mini_batches to 2 or more, or {SECTION}.recompute_logprobs to false"
    )
    return [*lacks, Verdict("loss", "warning", found)]
