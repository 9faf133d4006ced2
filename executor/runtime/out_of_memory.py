"""The fallback to the lowest-memory trainer settings after an out-of-memory failure."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from executor.startup.backend import plan_trainer
from executor.startup.checks.memory import check_host_memory, engine_gib_in_a_step
from executor.startup.plan import RunPlan, train_layout
from executor.startup.planning import real_solver
from executor.storage.run_folder import RunFolder
from libra.config.reading.tree import SET
from libra.core.errors import UserError
from libra.job.choices import EVERY_KIND, OUT_OF_MEMORY, is_left_to_plan, recorded_choices
from libra.job.deriving.trainer import leanest_settings
from libra.job.loading.aliases import shown


class MemoryFallback:
    """Chooses lower-memory settings for a run's next attempt if the trainer runs out of memory.

    Args:
        host_gib: The available host memory of the smallest node, which limits offloading.

    Attributes:
        plan: The run's initial plan, or the lowest-memory one after `save_memory`.
    """

    def __init__(self, plan: RunPlan, folder: RunFolder, host_gib: float) -> None:
        self.plan, self._folder, self._host_gib = plan, folder, host_gib

    def save_memory(self) -> str:
        """Switch to the lowest-memory plan that the user's config allows, and return a warning line.

        The plan is stored for later resumes.

        Raises:
            UserError: If no such plan saves memory. The error lists the config keys that would.
        """
        before = lean = self.plan.as_in_force(self._folder.root)
        changes: list[str] = []
        for key, value in leanest_settings(before.resolved.experiment).items():
            if is_left_to_plan(lean.resolved.document, key):
                with suppress(UserError):  # The backend lacks this setting, or host memory is too small.
                    changed = self._with_setting(lean, key, value)
                    changes += [] if _same_trainer_and_layout(changed, lean) else [f"{key}={shown(value)}"]
                    lean = changed
        if _same_trainer_and_layout(lean, before):
            raise self._no_leaner_plan(before)
        self.plan, resolved = lean, lean.resolved
        line = (
            "warning: the trainer ran out of memory, so the run continues with the leanest plan that its keys allow "
            f"({', '.join(changes)}); a step is planned at {_peak_gib(lean):.1f} GiB instead of "
            f"{_peak_gib(before):.1f}, and later resumes keep this plan"
        )
        self._folder.store_job(
            resolved.tree(), recorded_choices(resolved.document), line.removeprefix("warning: ")
        )
        return line

    def _with_setting(self, plan: RunPlan, key: str, value: Any) -> RunPlan:
        """Return the plan with one config key changed, or raise UserError if that is infeasible."""
        origin = OUT_OF_MEMORY if is_left_to_plan(plan.resolved.document, key) else SET
        resolved = plan.resolved.vary({key: value}, origin, keeps=EVERY_KIND)
        experiment = resolved.experiment
        trainer, memory_plan = plan_trainer(plan.trainer, experiment, plan.shape, gpu_gib=plan.gpu_gib)
        solve = real_solver(resolved, train_layout(trainer).numbers, plan.shape, plan.installed)
        changed = replace(
            plan, resolved=resolved, config=resolved.private["executor"], memory_plan=memory_plan, solve=solve
        )
        changed = changed.with_split(trainer, experiment.heterogeneous_rollout.tp_list())
        changed = changed.as_in_force(self._folder.root)
        changed.check_caches()
        for node_id in changed.layout.used_nodes:
            check_host_memory(changed, node_id, f"node {node_id}", self._host_gib)
        return changed

    def _no_leaner_plan(self, plan: RunPlan) -> UserError:
        """Build an error listing the user settings and parallel sizes to change to free memory."""
        own: list[str] = []
        for key, value in leanest_settings(plan.resolved.experiment).items():
            with suppress(UserError):
                if _peak_gib(self._with_setting(plan, key, value)) < _peak_gib(plan):
                    own.append(f"{key}={shown(value)}")
        sizes = (
            "train_gpus"
            if plan.trainer.fsdp
            else "trainer.train_tp_size, trainer.train_cp_size or train_gpus"
        )
        leaner_keys = f"set {' '.join(own)}, or " if own else ""
        return UserError(
            f"ran out of memory with the leanest plan that the job's keys allow: {train_layout(plan.trainer)}, "
            f"planned at {plan.memory.total_gib:.1f} GiB a rank",
            key="trainer",
            fix=f"{leaner_keys}raise {sizes}; the run then resumes from its checkpoint",
        )


def _same_trainer_and_layout(one: RunPlan, other: RunPlan) -> bool:
    return (one.trainer, one.layout) == (other.trainer, other.layout)


def _peak_gib(plan: RunPlan) -> float:
    return plan.memory.total_gib + engine_gib_in_a_step(plan)
