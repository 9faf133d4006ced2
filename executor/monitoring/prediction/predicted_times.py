"""Predicts the duration of a run's actual work with the simulator's cost models."""

import math
from collections.abc import Sequence
from functools import cache
from statistics import fmean
from typing import Final, NamedTuple

from libra.config.launchers import abilities_of
from libra.core import events as ev
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu, find_model
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.groups import groups_s
from libra.cost.training.shared_prompts import Group
from libra.cost.training.step_time import TrainCost
from libra.job.choices import is_chosen
from libra.job.resolved import Resolved
from libra.job.workload import opened_workload
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.shaping.equal_rewards import are_equal
from libra.workloads.table import WorkloadSource

_MAX_TRAJECTORIES: Final = 2000


class Tolerance(NamedTuple):
    """The thresholds above which a pipeline stage counts as slow.

    It must take over `factor` times the expected time, and be over `least_s` seconds late.
    """

    factor: float
    least_s: float


CLOSE: Final = Tolerance(2.0, 0.1)
ROUGH: Final = Tolerance(10.0, 1.0)
"""The loose tolerance for built-in CPU costs, and for tool and reward times that the config omits."""
_UNKNOWN: Final = Tolerance(math.inf, math.inf)


class TrainedGroup(NamedTuple):
    """A GRPO group's prompt length, and the length and reward of each of its trajectories."""

    prompt_tokens: int
    lengths: Sequence[int]
    rewards: Sequence[float]


class Prices:
    """A predictor of the duration of turns, tool calls, train steps and weight syncs.

    Methods raise UserError for work that the cost models do not support.
    """

    def __init__(self, resolved: Resolved) -> None:
        experiment = self._experiment = resolved.experiment
        is_fitted = bool(experiment.cost.fitted_sizes)
        self.tolerance = CLOSE if is_fitted or experiment.hardware_config != "CPU" else ROUGH
        # External engines may run on any hardware.
        knows_engines = is_fitted or abilities_of(resolved.executor.launcher).starts_engines
        self.engine_tolerance = self.tolerance if knows_engines else _UNKNOWN
        self._layout, self._sync = experiment.train_layout(), experiment.sync_cost()
        self._colocation = experiment.colocation_cost()
        self._replica = cache(self._replica_cost)
        self._tools_s: dict[str, float] = {}
        self.reward_s = 0.0
        self._has_own_times = False
        try:
            self._read_times(opened_workload(resolved))
        except UserError:
            if not isinstance(experiment.workload, EnvironmentWorkload) or experiment.workload.simulated:
                raise
        else:
            is_played = not isinstance(experiment.workload, EnvironmentWorkload)
            self._has_own_times = is_played or not is_chosen(resolved.document, "workload.simulated")
        self.reward_tolerance = CLOSE if self._has_own_times else ROUGH

    def _read_times(self, source: WorkloadSource) -> None:
        tools: dict[str, list[float]] = {}
        rewards: list[float] = []
        while len(rewards) < _MAX_TRAJECTORIES and (chunk := source.next_chunk()) is not None:
            # The last turn's tool latency is the reward time.
            ends = set((chunk.first_turn[1:] - 1).tolist())
            for turn, (tool, seconds) in enumerate(
                zip(chunk.tool.tolist(), chunk.tool_latency_s.tolist(), strict=True)
            ):
                (rewards if turn in ends else tools.setdefault(chunk.tool_names[tool], [])).append(seconds)
        self._tools_s = {name: fmean(seconds) for name, seconds in tools.items()}
        self.reward_s = fmean(rewards or [0.0])

    def tool(self, name: str) -> tuple[float, Tolerance]:
        """Return a tool call's predicted time and tolerance.

        A tool missing from the simulated workload gets the mean of the other tools.
        """
        if name in self._tools_s:
            return self._tools_s[name], self.reward_tolerance
        return fmean(self._tools_s.values() or [0.0]), ROUGH

    def turn_s(self, tp: int, turn: ev.TurnFinished | ev.TurnFailed, num_beside: float) -> float:
        """Predict the time to generate a turn, excluding queueing.

        The result includes the delay that its prefill causes the replica's other turns.

        Args:
            num_beside: The replica's mean number of concurrent turns, including this turn.
        """
        cost, engine = self._replica(tp), self._experiment.heterogeneous_rollout.engine
        context = turn.prompt_tokens + turn.output_tokens // 2
        num_running = max(1, min(round(num_beside), cost.attention_ranks * engine.max_num_seqs))
        held_tokens = context + self._experiment.model.state_tokens(tp)
        # Turns that exceed the KV cache run in rotation.
        batch = max(1, min(num_running, cost.kv_capacity_tokens // held_tokens))
        if cost.draft_steps:
            token_s = cost.draft_steps[min(batch, len(cost.draft_steps) - 1)].token_s(batch * context)
        else:
            token_s = max(cost.decode_s(batch, batch * context), cost.decode_host_s(batch))
        new = turn.prompt_tokens - turn.cached_tokens + turn.recomputed_tokens
        prefill_s = new * (
            cost.prefill_per_token_s + cost.prefill_per_attention_s * (turn.prompt_tokens - new / 2)
        )
        first_s = cost.admission_s + max(token_s, cost.host_s(new, batch))
        return first_s + num_running * prefill_s + (turn.output_tokens - 1) * token_s * num_running / batch

    def _replica_cost(self, tp: int) -> ReplicaCost:
        return self._experiment.rollout_costs(further=(tp,))[tp]

    def train_s(
        self,
        layout: tuple[int, ...],
        groups: Sequence[TrainedGroup],
        num_ranks: int,
        *,
        streamed: bool,
        last: bool,
    ) -> float:
        """Predict the time to train on `groups`.

        Args:
            num_ranks: The number of participating ranks, or 0 for all.
            streamed: Whether `groups` are only part of a step's batch.
            last: Whether they complete the step.
        """
        experiment = self._experiment
        model = find_model(experiment.model_arch_config).with_lora(experiment.trainer.lora)
        gpu, per_node = find_gpu(experiment.hardware_config), experiment.cluster.gpus_per_node
        cost = TrainCost(gpu, model, self._layout.with_numbers(layout), experiment.cost.train, per_node)
        # Each member of a group computes the prompt's last token itself.
        computed: list[Group] = [
            (max(0, each.prompt_tokens - 1), each.lengths)
            for each in groups
            if not (experiment.cost.train.skip_equal_rewards and are_equal(each.rewards))
        ]
        offload_s = self._colocation.offload_s() if self._colocation and last else 0.0
        shares = bool(experiment.trainer.share_prompts)
        return groups_s(cost, computed, num_ranks, shares=shares, streamed=streamed, last=last) + offload_s

    def publish_s(self, layout: tuple[int, ...]) -> float:
        """Predict the time that the trainer takes to publish its weights for the engines."""
        if self._colocation:
            return self._colocation.publish_s()
        return self._sync.publish_s(self._layout.with_numbers(layout).num_gpus)

    def load_s(self, tp: int, *, wakes: bool) -> float:
        """Predict a replica's time to load new weights. `wakes` means that it also wakes from sleep."""
        if wakes and self._colocation:
            return self._colocation.wake_s(tp)
        return self._sync.load_s(tp, self._layout if self._experiment.cost.sync.mode == "direct" else None)
