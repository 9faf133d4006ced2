"""Memory budgets for shared GPUs: what idle pipelines keep resident, and what remains for the active one."""

from collections.abc import Mapping

from executor.startup.plan import RunPlan
from libra.core.errors import UserError
from libra.cost.colocation import share_beside_trainer
from libra.cost.hardware import find_gpu, kv_capacity_tokens
from libra.cost.memory_plan import sleeping_engine_gib
from libra.fleet.names import Role
from libra.fleet.pipeline import PipelineSpec


class GpuBudget:
    """The memory budget of GPUs that several pipelines share.

    Attributes:
        engine_shares: The fraction of a GPU's total memory that each pipeline's engines use.

    Raises:
        UserError: If a trainer or engine does not fit beside the others' resident memory.
    """

    def __init__(self, pipelines: Mapping[str, tuple[PipelineSpec, RunPlan]]) -> None:
        self._pipelines = pipelines
        self._gpu = find_gpu(next(iter(pipelines.values()))[1].resolved.experiment.hardware_config)
        # GiB by GPU, then by (pipeline, program).
        self._resident: dict[int, dict[tuple[str, str], float]] = {}
        for name, (spec, plan) in pipelines.items():
            engine_gib = sleeping_engine_gib(plan.config.engines.sleeping_gib, plan.replicas[0].tp)
            for gpu in spec.rollout.gpu_ids:
                self._resident.setdefault(gpu, {})[name, "engine"] = engine_gib
            for gpu in spec.clusters[Role.ACTOR_TRAIN].gpu_ids:
                self._resident[gpu][name, "trainer"] = plan.memory.weights_gib + plan.memory.workspace_gib
        for name in pipelines:
            self._check_trainer(name)
        self.engine_shares = {name: self._engine_share(name) for name in pipelines}

    def needed_gib(self, gpu: int, total_gib: float) -> float:
        """Return the free memory that a GPU needs so that whichever trainer or engine wakes there next fits."""
        return max(
            (
                self.engine_shares[name] * total_gib
                if program == "engine"
                else self._pipelines[name][1].memory.total_gib
            )
            - resident_gib
            for (name, program), resident_gib in self._resident[gpu].items()
        )

    def summary(self) -> str:
        """Describe the GPU on which idle trainers and engines keep the most memory."""
        gpu = max(self._resident, key=lambda each: sum(self._resident[each].values()))
        return self._described(gpu, self._resident[gpu])

    def _others_resident_memory(self, name: str, role: Role, program: str) -> tuple[float, str]:
        """Return the most memory that other, idle programs keep on one GPU of this trainer or engine.

        The result is the amount in GiB and a description.
        """
        others = {
            gpu: {key: gib for key, gib in self._resident[gpu].items() if key != (name, program)}
            for gpu in self._pipelines[name][0].clusters[role].gpu_ids
        }
        gpu = max(others, key=lambda each: sum(others[each].values()))
        return sum(others[gpu].values()), self._described(gpu, others[gpu])

    def _described(self, gpu: int, parts: Mapping[tuple[str, str], float]) -> str:
        listed = ", ".join(f"{program} of {name} {gib:.1f}" for (name, program), gib in parts.items())
        kept = f"{sum(parts.values()):.1f} of the {self._gpu.memory_gib:g} GiB"
        return f"idle programs keep {kept} of GPU {gpu} ({listed})"

    def _check_trainer(self, name: str) -> None:
        needed_gib = self._pipelines[name][1].memory.total_gib
        others_gib, others = self._others_resident_memory(name, Role.ACTOR_TRAIN, "trainer")
        if needed_gib + others_gib > self._gpu.memory_gib:
            raise UserError(
                f"fleet.pipelines.{name}.train: a trainer rank needs about {needed_gib:.1f} GiB, and {others}; "
                "put fewer pipelines on that GPU, or shard the trainers over more"
            )

    def _engine_share(self, name: str) -> float:
        spec, plan = self._pipelines[name]
        rollout = plan.resolved.experiment.heterogeneous_rollout
        others_gib, others = self._others_resident_memory(name, Role.ACTOR_INFER, "engine")
        share = share_beside_trainer(rollout.gpu_memory_utilization, self._gpu.memory_gib, others_gib)
        try:
            tokens = kv_capacity_tokens(self._gpu, plan.shape.priced, spec.rollout.tp, share)
        except UserError:
            tokens = 0
        if tokens < rollout.max_model_len:
            raise UserError(
                f"fleet.pipelines.{name}.rollout: {others}, which leaves an engine "
                f"{share * self._gpu.memory_gib:.1f} GiB and a KV cache of {tokens:,} tokens, below max_model_len "
                f"{rollout.max_model_len:,}; put fewer pipelines on that GPU, or raise rollout_tp"
            )
        return share
