"""A breakdown of the time between two train steps into stages, with measured and predicted durations."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from statistics import fmean
from typing import Final, NamedTuple

from libra.config.launchers import abilities_of
from libra.core import events as ev
from libra.core.actions import AccumulateGradients, DropTrajectory, Step, SubmitTurn, WakeReplica
from libra.core.errors import UserError
from libra.cost.hardware import find_gpu
from libra.cost.training.groups import groups_s
from libra.cost.training.shared_prompts import Group
from libra.cost.training.step_time import TrainCost
from libra.job.choices import is_chosen
from libra.job.resolved import Resolved
from libra.job.workload import opened_workload
from libra.workloads.environment import EnvironmentWorkload
from libra.workloads.shaping.groups import are_equal
from libra.workloads.table import WorkloadSource

_MAX_TRAJECTORIES: Final = 2000

GENERATION, TOOLS, REWARD, TRAINER, SYNC = KINDS = ("generation", "tools", "reward", "trainer", "weight sync")
_STEP: Final = -1
"""The placeholder in `Stage.users` for time that belongs to the train step rather than to a trajectory."""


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


class PredictedTimes:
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
        self._replica = cache(lambda tp: experiment.rollout_costs(further=(tp,))[tp])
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
        model = experiment.trainer_model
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


class TrainStep(NamedTuple):
    """The measurements of a finished train step.

    Attributes:
        train_s: The training time, excluding streamed gradient accumulation and checkpointing.
        layout: The trainer's parallel layout.
        group_reward_s: The mean duration of a reward call that scores a whole group.
    """

    version: int
    finished_s: float
    train_s: float
    layout: tuple[int, ...]
    groups: Mapping[int, TrainedGroup]
    group_reward_s: float = 0.0


@dataclass(slots=True)
class Stage:
    """The total measured and predicted time of one stage between two train steps.

    Attributes:
        tp: The replica's TP size for a generation stage, and 0 otherwise.
        work: The amount of work, for comparing speeds. It is the number of calls for tools and rewards, whose
            predicted time may be 0, and the predicted seconds for other stages.
        users: The IDs of the trajectories that spent time in the stage, or `_STEP`.
    """

    kind: str
    tolerance: Tolerance
    tp: int = 0
    measured_s: float = 0.0
    predicted_s: float = 0.0
    work: float = 0.0
    users: set[int] = field(default_factory=set[int])

    def add(self, user: int, measured_s: float, predicted_s: float) -> None:
        """Add the duration of one turn, tool call, reward call or train step."""
        self.users.add(user)
        self.measured_s += measured_s
        self.predicted_s += predicted_s
        self.work += 1.0 if self.kind in (TOOLS, REWARD) else predicted_s


@dataclass(slots=True)
class _Replica:
    """Running totals of one replica's load.

    Attributes:
        turn_s: The number of turns in flight, integrated over time up to `until_s`.
        paused_s: The total time spent loading weights.
    """

    tp: int = 1
    num_turns: int = 0
    turn_s: float = 0.0
    until_s: float = 0.0
    paused_s: float = 0.0

    def change(self, now_s: float, by: int) -> None:
        self.turn_s += self.num_turns * (now_s - self.until_s)
        self.until_s = now_s
        self.num_turns += by


class StageTimer:
    """Accumulates per-stage timings. It must be given every controller step, in order."""

    def __init__(self, times: PredictedTimes) -> None:
        self._times = times
        self._stages: dict[str, Stage] = {}
        self._replicas: defaultdict[int, _Replica] = defaultdict(_Replica)
        # By action ID: the submit time, and the replica's `turn_s` and `paused_s` at that time.
        self._submitted: dict[int, tuple[float, float, float]] = {}
        self._woken_s: dict[int, float] = {}  # By replica: when it was told to wake.
        self._active_s: dict[int, float] = {}  # By trajectory: when its last turn or tool call ended.
        self._parts: list[AccumulateGradients] = []
        self._streamed_s = 0.0
        self._published_s: float | None = None
        self._slowest_load_s = (0.0, 0.0)  # Measured and predicted.

    def stages_of(self, steps: Iterable[Step], trained: TrainStep) -> dict[str, Stage]:
        """Return the timings of a train step, by stage name.

        Args:
            steps: The controller steps since the previous train step.
        """
        for step in steps:
            self._on_event(step.now_s, step.event)
            self._on_actions(step)
        self._add_training(trained)
        self._add_sync(trained)
        if reward := self._stages.get("the reward"):
            reward.measured_s += trained.group_reward_s * len(reward.users)
        stages, self._stages = self._stages, {}
        return stages

    def _stage(self, name: str, kind: str, tolerance: Tolerance, tp: int = 0) -> Stage:
        if name not in self._stages:
            self._stages[name] = Stage(kind, tolerance, tp)
        return self._stages[name]

    def _on_event(self, now_s: float, event: ev.Event) -> None:
        times = self._times
        match event:
            case ev.TurnFinished() | ev.TurnFailed():
                self._on_turn(now_s, event)
            case ev.ToolReturned():
                self._active_s[event.trajectory_id] = now_s
                predicted_s, tolerance = times.tool(event.tool_name)
                stage = self._stage(f"the tool {event.tool_name}", TOOLS, tolerance)
                stage.add(event.trajectory_id, event.latency_s - event.waited_s, predicted_s)
            case ev.TrajectoryFinished():
                took_s = now_s - self._active_s.pop(event.trajectory_id, now_s) - event.waited_s
                stage = self._stage("the reward", REWARD, times.reward_tolerance)
                stage.add(event.trajectory_id, max(0.0, took_s), times.reward_s)
            case ev.GradientsAccumulated():
                self._streamed_s += event.finished_s - event.started_s
            case ev.WeightsPublished():
                self._published_s = event.finished_s - event.started_s
            case ev.WeightsLoaded():
                replica = self._replicas[event.replica_id]
                replica.paused_s += event.finished_s - event.started_s
                self._on_load(event.finished_s - event.started_s, times.load_s(replica.tp, wakes=False))
            case ev.ReplicaReady():
                self._replicas[event.replica_id].tp = event.tp
                if (woken_s := self._woken_s.pop(event.replica_id, None)) is not None:
                    self._on_load(now_s - woken_s, times.load_s(event.tp, wakes=True))
            case ev.ReplicaLost():
                self._woken_s.pop(event.replica_id, None)
            case _:
                pass

    def _on_actions(self, step: Step) -> None:
        for action_id, action in enumerate(step.actions, step.first_action_id):
            match action:
                case SubmitTurn():
                    replica = self._replicas[action.replica_id]
                    replica.change(step.now_s, 1)
                    self._submitted[action_id] = step.now_s, replica.turn_s, replica.paused_s
                case WakeReplica():
                    self._woken_s[action.replica_id] = step.now_s
                case AccumulateGradients():
                    self._parts.append(action)
                case DropTrajectory():
                    self._active_s.pop(action.trajectory_id, None)
                case _:
                    pass

    def _on_turn(self, now_s: float, turn: ev.TurnFinished | ev.TurnFailed) -> None:
        replica = self._replicas[turn.replica_id]
        replica.change(now_s, -1)
        submitted_s, turn_s, paused_s = self._submitted.pop(turn.closes)
        if isinstance(turn, ev.TurnFinished):
            self._active_s[turn.trajectory_id] = now_s
        if not turn.output_tokens or turn.started_s < 0:
            return
        ended_s = turn.finished_s if isinstance(turn, ev.TurnFinished) else turn.failed_s
        measured_s = max(0.0, ended_s - turn.started_s - (replica.paused_s - paused_s))
        num_beside = (replica.turn_s - turn_s) / (now_s - submitted_s) if now_s > submitted_s else 1.0
        stage = self._stage(
            f"replica {turn.replica_id}", GENERATION, self._times.engine_tolerance, replica.tp
        )
        stage.add(turn.trajectory_id, measured_s, self._times.turn_s(replica.tp, turn, num_beside))

    def _on_load(self, measured_s: float, predicted_s: float) -> None:
        self._slowest_load_s = max(self._slowest_load_s, (measured_s, predicted_s))

    def _add_training(self, trained: TrainStep) -> None:
        rest, predicted_s = dict(trained.groups), 0.0
        for part in self._parts:
            if groups := [rest.pop(each) for each in part.group_ids if each in rest]:
                predicted_s += self._times.train_s(
                    trained.layout, groups, len(part.dp_ranks), streamed=True, last=False
                )
        predicted_s += self._times.train_s(
            trained.layout, list(rest.values()), 0, streamed=bool(self._parts), last=True
        )
        self._stage("the trainer", TRAINER, self._times.tolerance).add(
            _STEP, trained.train_s + self._streamed_s, predicted_s
        )
        self._parts, self._streamed_s = [], 0.0

    def _add_sync(self, trained: TrainStep) -> None:
        """Record the weight sync as the publish time plus the slowest replica's load, once both are known."""
        load_s, predicted_s = self._slowest_load_s
        if self._published_s is not None and predicted_s:
            predicted_s += self._times.publish_s(trained.layout)
            self._stage("the weight sync", SYNC, self._times.tolerance).add(
                _STEP, self._published_s + load_s, predicted_s
            )
            self._slowest_load_s = (0.0, 0.0)
