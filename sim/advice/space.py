"""The search space of deployments (GPU layout and settings) that an external RL framework's flags can express.

Each candidate is evaluated by re-parsing its modified flags, so the prediction matches the file that is
written.
"""

import math
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import replace
from functools import cache
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.cost.hardware import require_tp
from libra.cost.serving.sources import rollout_costs
from libra.cost.sync import SyncCost
from libra.frameworks.job import Deployment, Engines, Framework, Mode, nodes_of
from libra.frameworks.simulated_experiment import CostModel, trajectories_in_flight
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel
from sim.advice.steps import StepTimer
from sim.advice.trainers import PARALLEL_SIZES, SAFE_MEMORY_SHARE, Trainers

_ENGINE_SHARES: Final = {True: 0.8, False: 0.85}
"""The largest GPU memory fraction to which rollout engines are raised, by whether they are colocated."""
_MAX_SEQS: Final = 1024
_MAX_GRAPH_BATCH: Final = 512
_PROMISING: Final = 1.1
"""A setup counts as promising if its analytical step time is within this factor of the best."""


class FrameworkSpace:
    """The candidate deployments of a framework's job for one placement, staleness and GPU count.

    Candidates are ranked by an analytical estimate of step time. Raises UserError if none fits.

    Args:
        any_memory: Allow giving the engines more GPU memory even if the job's total memory use cannot be
            estimated.
    """

    def __init__(
        self,
        framework: Framework,
        cost_model: CostModel,
        trainers: Trainers,
        timer: StepTimer,
        place: tuple[Mode, int],
        any_memory: bool = False,
    ) -> None:
        self.document = Document(source="the job")
        self._framework = framework
        self._cost_model, self._trainers = cost_model, trainers
        self._timer, self._job = timer, cost_model.job
        self.mode, self._num_gpus = place
        self._is_shared = self._job.shares_gpus(self.mode)
        self._context_tokens = timer.sizes.mean_context_tokens()
        # The ratio of peak to mean KV cache use.
        self._peak = max(1.5, timer.sizes.context_tokens.mean() / self._context_tokens)
        self._model = cache(self._step_model)
        self.predicted_s, self._experiment = cache(self._predict), cache(self._experiment_of)
        self._is_frugal = bool(self._job.unpriced_memory) and not any_memory
        self._placements = [each for own in self._trainer_placements() for each in self._engine_variants(own)]
        if not self._placements:
            raise UserError(f"no trainer and engines fit on {self._num_gpus} {cost_model.gpu.name}")

    def takes_more_memory(self, setup: Deployment) -> bool:
        """Return whether the trainer or engines need more GPU memory than in the user's setup."""
        given, own = self._job.deployment.engines, setup.engines
        grows = own.memory_share > given.memory_share or own.eager < given.eager
        grows |= own.graph_limit != given.graph_limit
        return grows or self._trainers.takes_more_memory(setup.trainer, setup.train_gpus)

    def settings(self, setup: Deployment) -> dict[str, Any]:
        """Return the Libra experiment config that simulates this deployment.

        Raises:
            UserError: If the framework cannot express the deployment or would reject it.
        """
        return deepcopy(self._experiment(setup))

    def _experiment_of(self, setup: Deployment) -> dict[str, Any]:
        changed, title = self._trainers.changed(setup), self._framework.DIALECT.title
        job = self._framework.read(changed)
        if job.deployment != replace(setup, trainer=replace(setup.trainer, switches=frozenset())):
            raise UserError(f"the settings of {title} cannot express it")
        if refused := self._trainers.new_refusals(changed, job):
            raise UserError(f"in {title}, {refused[0]}")
        return self._trainers.cost_model(setup.trainer.switches).experiment(job)

    def allows(self, setup: Deployment) -> bool:
        """Return whether the framework's settings can express this deployment."""
        try:
            self.settings(setup)
        except UserError:
            return False
        return True

    def is_safe(self, setup: Deployment) -> bool:
        """Return whether a deployment meets the search's limits on memory, sharding and token budget.

        The deployment need not be one of the candidates in this space.
        """
        trainer, engines, job = setup.trainer, setup.engines, self._job
        sizes = setup.train_gpus, setup.rollout_gpus, engines.max_num_seqs, trainer.tp, trainer.pp, trainer.cp
        if min(*sizes, trainer.ep) < 1:
            return False
        holds_longest = not trainer.tokens_per_gpu or trainer.tokens_per_gpu * trainer.cp >= job.max_model_len
        return (
            max(trainer.tp, engines.tp) <= max(job.gpus_per_node, job.deployment.engines.tp)
            and (holds_longest or trainer == job.deployment.trainer)
            and self._trainers.seconds(trainer, setup.train_gpus, job.shares_gpus(setup.mode)) is not None
            and engines.memory_share <= self.ceiling(setup)
            and self._can_shard(engines.tp)
            and self._trainers.holds(setup)
        )

    def first(self, count: int) -> list[Deployment]:
        """Return up to `count` valid setups with the best predicted step times. Raises UserError if none."""
        found: list[Deployment] = []
        for setup in sorted(self._placements, key=self.predicted_s):
            is_far = found and self.predicted_s(setup) > _PROMISING * self.predicted_s(found[0])
            if is_far or len(found) == count:
                break
            if self.allows(setup):
                found.append(setup)
        if not found:
            self.settings(self._placements[0])
        return found

    def neighbours(self, setup: Deployment) -> Iterator[tuple[str, Deployment]]:
        """Yield (label, setup) for the promising one-setting changes to `setup` that a local search should try.

        Changes that restore the user's settings come last.
        """
        engines, given = setup.engines, self._job.deployment
        times = self._timer.times(Document(self.settings(setup), source="the job"))
        # The analytical model is far too optimistic if the KV cache is scarce, so the simulated time counts
        # too.
        limit_s = max(_PROMISING * self.predicted_s(setup), times.step_s)
        for change, other in sorted(self._adjacent(setup), key=lambda each: self.predicted_s(each[1])):
            if self.predicted_s(other) <= limit_s:
                yield change, other
        most, demand = engines.max_num_seqs, self._demand(setup, engines.tp)
        if self._may_change("max_num_seqs") and demand > most / 2:
            if most < min(_MAX_SEQS, demand):
                yield "more sequences", self._with_engines(setup, max_num_seqs=2 * most)
            if self._kv_capacity_seqs(engines) < most or most > given.engines.max_num_seqs:
                yield "fewer sequences", self._with_engines(setup, max_num_seqs=max(1, most // 2))
        undone = replace(setup, trainer=given.trainer)
        if self.is_safe(undone) and self.predicted_s(undone) <= 1.02 * self.predicted_s(setup):
            yield "the given trainer", undone

    def with_given(self, setup: Deployment, fields: tuple[str, ...]) -> Deployment | None:
        """Return `setup` with the engine settings in `fields` reset to the user's values, to save memory.

        Return None if the result is unchanged, needs more memory, does not fit or is much slower.
        """
        given = self._job.deployment.engines
        engines = replace(setup.engines, **{name: getattr(given, name) for name in fields})
        other, is_less = replace(setup, engines=engines), engines.memory_share <= setup.engines.memory_share
        if other == setup or not (is_less and self._cost_model.holds_longest(engines)):
            return None
        return other if self.predicted_s(other) <= _PROMISING**2 * self.predicted_s(setup) else None

    def with_given_tp(self, setup: Deployment) -> Deployment | None:
        """Return the best alternative to `setup` that keeps the user's rollout TP size.

        Return None if `setup` already keeps it, or all alternatives are much slower.
        """
        tp = self._job.deployment.engines.tp
        others = [each for each in self._placements if each.engines.tp == tp != setup.engines.tp]
        near = (each for each in others if self.predicted_s(each) <= _PROMISING**2 * self.predicted_s(setup))
        return min(near, key=self.predicted_s, default=None)

    def plain(self, setup: Deployment) -> Deployment:
        """Return `setup` unchanged. An external framework has none of Libra's optional optimizations to disable."""
        return setup

    def other_syncs(self, setup: Deployment) -> list[Deployment]:
        """Return no alternative weight sync modes, since the framework's cost profile fixes the mode."""
        return []

    def _may_change(self, setting: str) -> bool:
        is_barred = setting in ("eager", "memory_share") and self._is_frugal
        return not (is_barred or self._job.fixed & {"engines", setting})

    def _with_engines(self, setup: Deployment, **changes: Any) -> Deployment:
        """Return `setup` with these engine settings, increasing the CUDA graph batch limit if needed."""
        engines = replace(setup.engines, **changes, graph_limit=self._job.deployment.engines.graph_limit)
        batch = min(engines.max_num_seqs, self._demand(setup, engines.tp)) / engines.ranks_in_limit
        tokens = min(_MAX_GRAPH_BATCH, batch * (1 if engines.is_sglang else self._job.draft_tokens + 1))
        if self._may_change("eager") and 0 < self._cost_model.graph_limit(engines) < tokens:
            engines = replace(engines, graph_limit=8 * math.ceil(tokens / 8) if engines.is_sglang else 0)
        return replace(setup, engines=engines)

    def _adjacent(self, setup: Deployment) -> Iterator[tuple[str, Deployment]]:
        sides: dict[str, list[tuple[int, Deployment]]] = {}
        for each in self._placements:
            tp, gpus = each.engines.tp - setup.engines.tp, each.train_gpus - setup.train_gpus
            if bool(tp) != bool(gpus):
                change = f"{'more' if tp + gpus > 0 else 'less'} {'TP' if tp else 'training'}"
                sides.setdefault(change, []).append((abs(tp + gpus), each))
        for change, others in sides.items():
            # The nearest size may only allow a poor layout, so also try the best predicted one.
            yield change, min(others, key=lambda each: each[0])[1]
            yield change, min((each for _, each in others), key=self.predicted_s)

    def _trainer_placements(self) -> Iterator[Deployment]:
        mode, num_gpus, given = self.mode, self._num_gpus, self._job.deployment
        nodes, per_node = nodes_of(num_gpus, self._job.gpus_per_node)
        unit = per_node * max(1, nodes // 32) if nodes > 1 else 1
        sizes = {num_gpus} if mode.colocate else set(range(unit, num_gpus, unit))
        if "split" in self._job.fixed and not mode.colocate:
            sizes = {num_gpus - given.rollout_gpus} if num_gpus > given.rollout_gpus else set[int]()
        elif not (mode.colocate or given.mode.colocate) and given.num_gpus == num_gpus:
            sizes.add(given.train_gpus)
        for train_gpus in sorted(sizes):
            if trainer := self._trainers.best(train_gpus, self._is_shared):
                rollout_gpus = num_gpus if mode.colocate else num_gpus - train_gpus
                yield Deployment(mode, train_gpus, rollout_gpus, trainer, given.engines)

    def _engine_variants(self, setup: Deployment) -> Iterator[Deployment]:
        """Yield `setup` at each rollout TP size that fits, with more engine memory and `max_num_seqs` if needed."""
        job, given, ceiling = self._job, self._job.deployment.engines, self.ceiling(setup)
        found = False
        for tp in sorted({given.tp, *(() if "rollout_tp" in job.fixed else PARALLEL_SIZES)}):
            is_needless = tp > max(job.gpus_per_node, given.tp) and found
            if is_needless or setup.rollout_gpus % tp or not (tp == given.tp or self._can_shard(tp)):
                continue
            eager = given.eager and not self._may_change("eager")
            engines = replace(given, tp=tp, memory_share=min(given.memory_share, ceiling), eager=eager)
            demand = min(self._demand(setup, tp), max(_MAX_SEQS, given.max_num_seqs))
            is_short = self._kv_capacity_seqs(
                engines
            ) < self._peak * demand or not self._cost_model.holds_longest(engines)
            if is_short and self._may_change("memory_share"):
                engines = replace(engines, memory_share=ceiling)
            useful = min(demand, _MAX_SEQS / 2 + 1, self._kv_capacity_seqs(engines) / 1.2)
            while self._may_change("max_num_seqs") and engines.max_num_seqs < useful:
                engines = replace(engines, max_num_seqs=2 * engines.max_num_seqs)
            if self._cost_model.holds_longest(engines) and self._trainers.holds(
                sized := replace(setup, engines=engines)
            ):
                found = True
                yield self._with_engines(sized)

    def _can_shard(self, tp: int) -> bool:
        model = self._cost_model.served
        try:
            require_tp(model, tp)
        except UserError:
            return False
        # Expert parallelism does not split an expert.
        width = model.ffn if model.dp_of(tp) > 1 else model.ffn // tp
        tp = model.rank_tp(tp)
        kv_heads = [layer.mixer.kv_heads for layer, _ in model.kinds if layer.mixer.kind == "attention"]
        splits_blocks = model.weight_dtype == "fp8" and width % 128 > 0  # An FP8 scale covers 128 columns.
        return not splits_blocks and all(heads % tp == 0 or tp % heads == 0 for heads in kv_heads)

    def ceiling(self, setup: Deployment) -> float:
        """Return the largest GPU memory fraction that rollout engines may use in this setup."""
        job = self._job
        given = self._job.deployment
        cost_model = self._trainers.cost_model(setup.trainer.switches)
        is_shared = job.shares_gpus(setup.mode)
        share = _ENGINE_SHARES[is_shared] if self._may_change("memory_share") else given.engines.memory_share
        if not is_shared:
            return max(share, given.engines.memory_share)
        layout = self._trainers.layout(setup.trainer, setup.train_gpus)
        resident_gib = cost_model.stages.resident_gib(layout)
        if not job.engines_sleep:  # The trainer's peak memory must fit beside the engines.
            peak_gib = cost_model.memory(layout, whole_logits=True).total_gib
            left = SAFE_MEMORY_SHARE - peak_gib / cost_model.gpu.memory_gib
            return max(min(share, int(20 * left) / 20), given.engines.memory_share * self._trainers.fits)
        share = min(
            share, int(20 * (SAFE_MEMORY_SHARE - resident_gib / self._cost_model.gpu.memory_gib)) / 20
        )
        was_shared = job.shares_gpus(given.mode)
        if "engines" in job.fixed or (was_shared and resident_gib <= self._trainers.given_resident_gib):
            return max(share, given.engines.memory_share)
        return share

    def _demand(self, setup: Deployment, tp: int) -> float:
        """Return the number of concurrent trajectories that count against one engine's `max_num_seqs`."""
        engines = setup.engines
        of_replica = trajectories_in_flight(self._job, setup) * tp / setup.rollout_gpus
        return of_replica * engines.ranks_in_limit / engines.dp

    def _kv_capacity_seqs(self, engines: Engines) -> float:
        """Return how many average-length sequences fit in the KV cache, comparable to `max_num_seqs`.

        The count is summed over the data-parallel ranks that share one `max_num_seqs` limit.
        """
        cost_model = self._cost_model
        held_tokens = self._context_tokens + cost_model.served.state_tokens(engines.tp)
        ranks = cost_model.served.dp_of(cost_model.modelled_tp(engines.tp))
        return (
            cost_model.kv_tokens(engines.tp, engines.memory_share)
            / held_tokens
            * engines.ranks_in_limit
            / ranks
        )

    def _step_model(self, engines: Engines) -> StepModel:
        cost_model, job, mode = self._cost_model, self._job, self.mode
        engines = replace(engines, tp=cost_model.modelled_tp(engines.tp))
        nodes, per_node = nodes_of(self._num_gpus, job.gpus_per_node)
        config = replace(cost_model.cost.rollout, **cost_model.engine_costs(engines))
        cost = rollout_costs(
            cost_model.gpu_config, cost_model.served, [engines.tp], engines.memory_share, config
        )
        staleness, generated = mode.staleness if mode.in_flight else 0, job.generated or job.batch_size
        problem = Problem(
            cost_model.gpu,
            cost_model.served,
            nodes,
            per_node,
            (cost[engines.tp].captured(engines.rank_seqs, engines.eager, config.max_graph_tokens),),
            cost_model.trainer,
            cost_model.cost.train,
            SyncCost(cost_model.gpu, cost_model.served, cost_model.cost.sync, per_node, nodes == 1),
            generated,
            max_concurrent_rollouts=math.ceil(generated * (staleness + 1)),
            max_head_offpolicyness=mode.max_age if staleness and mode.max_age else math.ceil(staleness),
            max_batches_ahead=staleness,
            waits_for_old=not mode.drops,
            group_size=job.n_samples if mode.max_age else 1,
            sync_interval=1,
            max_num_seqs=engines.rank_seqs,
            longest_sequence_tokens=job.max_model_len,
            routing="evenly",
            train_scale=self._timer.calibration.training,
            rollout_scale=self._timer.calibration.rollout,
        )
        return StepModel(problem, self._timer.sizes)

    def _predict(self, setup: Deployment) -> float:
        model, mode = self._model(setup.engines), self.mode
        cost_model = self._trainers.cost_model(setup.trainer.switches)
        layout = self._trainers.layout(setup.trainer, setup.train_gpus)
        beyond_s = cost_model.train_s(layout) - cost_model.stages.plain_s(layout, model.problem.batch_size)
        train_s = model.train_s(layout) + self._timer.calibration.training * beyond_s
        found = model.prediction(train_s, setup.rollout_gpus / model.tp)
        rollout_s = max(found.rollout_s, found.cycle_s / model.steps_in_a_cycle)
        if mode.colocate or not mode.staleness:
            return rollout_s + train_s
        step_s = found.step_s if mode.in_flight else max(rollout_s, train_s)
        return step_s + 0.02 * min(rollout_s, train_s)  # Break ties in favour of the setup with more slack.
