# pyright: standard
"""Pace, Libra's own method: keep the trajectories that a step waits for fast, and do other work while they run.

- `PaceRouter` moves turns until all replicas decode at the same speed, since any of them may hold the longest.
- `PaceTraining` estimates from the stragglers' progress when the batch will be complete. A colocated trainer with
  `stream_training` then takes its GPUs back just in time.
- `PaceAdmission` reorders the prompts of a few steps. It starts those whose environments are up (with `start_ahead`),
  and among them those that were longest in their last epoch, so that the tails of several steps fall into one.

Each works without the others. None drops, skips or resamples anything.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby, islice
from math import inf
from typing import Any

import numpy as np

from libra import api

_UNFINISHED = (api.Place.READY, api.Place.GENERATING, api.Place.IN_TOOL)


class _Progress:
    """Estimates at each poll how far the turns in flight have got, which no event tells."""

    def __init__(self, costs: Mapping[int, Any]) -> None:
        self.costs, self.polled_s = costs, 0.0
        self.tokens: dict[int, float] = {}  # generated in the turn in flight, by `submit_id`
        self.turns: dict[api.ReplicaView, list[tuple[float, api.TrajectoryView]]] = {}  # with their contexts
        self.steps_s: dict[api.ReplicaView, float] = {}

    def poll(self, now: float, view: api.ClusterView) -> None:
        gains = {r.replica_id: (now - self.polled_s) / step_s for r, step_s in self.steps_s.items()}
        before, self.tokens, self.polled_s = self.tokens, {}, now
        self.turns = {r: [] for r in view.replicas_in(api.ReplicaStatus.READY)}
        turns_on = {r.replica_id: turns for r, turns in self.turns.items()}
        generating = api.Place.GENERATING
        for t in view.trajectories.values():
            if t.place is generating and t.replica_id in turns_on:
                gain = gains.get(t.replica_id, 0.0)
                self.tokens[t.submit_id] = tokens = before.get(t.submit_id, -gain / 2) + gain
                turns_on[t.replica_id].append((t.prompt_tokens + tokens, t))
        self.steps_s = {r: self.step_s(r, turns) for r, turns in self.turns.items()}

    def step_s(self, replica: api.ReplicaView, turns: list[tuple[float, api.TrajectoryView]]) -> float:
        cost = self.costs[replica.tp]
        return cost.decode_s(max(1, len(turns)), cost.dispersed_kv_factor * sum(size for size, _ in turns))


@dataclass(frozen=True)
class PaceRouterConfig:
    tolerance: float = 0.04
    """Turns move while the slowest replica's decode step is longer than the fastest one's by more than this share."""

    def __post_init__(self) -> None:
        if not self.tolerance > 0:
            raise ValueError(f"tolerance must be positive, got {self.tolerance}")


class PaceRouter:
    """Places trajectories by their number, and moves turns from the slowest replica to the fastest at each poll."""

    def __init__(self, config: PaceRouterConfig, rng: Any, costs: Mapping[int, Any]) -> None:
        self.tolerance, self.progress = config.tolerance, _Progress(costs)
        self.placement = api.Placement(self.choose)
        self.targets: dict[int, api.ReplicaId] = {}  # by trajectory

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterable[api.Action]:
        if isinstance(event, api.MetricsSampled):
            return self.balance(now, event, view)
        return self.placement.on_event(event, view)

    def choose(self, t: api.TrajectoryView, view: api.ClusterView) -> tuple[api.ReplicaId, str] | None:
        wanted = view.replicas.get(self.targets.pop(t.trajectory_id, t.replica_id))
        if wanted is not None and wanted.status is api.ReplicaStatus.READY:
            return wanted.replica_id, "stays" if wanted.replica_id == t.replica_id else "a faster replica"
        least = view.least_resident()
        return None if least is None else (least[0], "least loaded")

    def balance(self, now: float, event: api.Event, view: api.ClusterView) -> Iterator[api.Action]:
        yield from self.placement.on_event(event, view)
        self.progress.poll(now, view)
        self.targets = {key: each for key, each in self.targets.items() if key in view.trajectories}
        turns, steps_s = self.progress.turns, dict(self.progress.steps_s)
        while len(steps_s) > 1:
            slow, fast = max(steps_s, key=steps_s.__getitem__), min(steps_s, key=steps_s.__getitem__)
            movable = [turn for turn in turns[slow] if turn[1].trajectory_id not in self.targets]
            if steps_s[slow] <= steps_s[fast] * (1 + self.tolerance) or not movable:
                return
            cost = self.progress.costs[slow.tp]
            token_s = cost.decode_per_context_token_s * cost.dispersed_kv_factor
            quarter_s = (steps_s[slow] - steps_s[fast]) / 4  # a move changes both replicas, and contexts grow
            turn = min(movable, key=lambda each: abs(each[0] * token_s - quarter_s))
            after = [*turns[fast], turn]
            fits = (
                sum(size for size, _ in after) <= fast.kv_capacity_tokens and len(after) <= fast.max_num_seqs
            )
            if not fits or self.progress.step_s(fast, after) > steps_s[slow] * (1 - self.tolerance / 8):
                del steps_s[slow]
                continue
            turns[slow].remove(turn)
            turns[fast] = after
            steps_s |= {each: self.progress.step_s(each, turns[each]) for each in (slow, fast)}
            self.targets[turn[1].trajectory_id] = fast.replica_id
            yield api.AbortTurn(turn[1].trajectory_id, turn[1].submit_id, f"to replica {fast.replica_id}")


class PaceTraining(api.TrainLoop):
    """Expects the next batch when its stragglers will all have ended with a probability of 80 %."""

    def __init__(self, config: api.TrainLoopConfig, rng: Any, costs: Mapping[int, Any]) -> None:
        super().__init__(config, rng)
        self.config, self.progress, self.wait_s = config, _Progress(costs), inf
        self.lengths: list[int] = []  # of the latest finished trajectories

    def batch_wait_s(self, view: api.ClusterView) -> float:
        return self.wait_s

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterable[api.Action]:
        if isinstance(event, api.TrajectoryFinished) and (done := view.trajectories.get(event.trajectory_id)):
            self.lengths.append(done.output_tokens)
        elif isinstance(event, api.TrainStepFinished):
            self.lengths, self.wait_s = self.lengths[-4096:], inf
        elif isinstance(event, api.MetricsSampled) and self.config.stream_training and view.trainer.colocated:
            self.progress.poll(now, view)
            self.wait_s = self.estimate(view)
        return super().on_event(now, event, view)

    def estimate(self, view: api.ClusterView) -> float:
        due = view.trainer.version - self.config.max_head_offpolicyness
        # Until the first prompts have all been trained, the longest are missing from the finished lengths.
        if due <= view.first_version or view.trainer.stepping or not self.progress.steps_s:
            return inf
        groups = [group for group in view.groups.values() if 0 <= group.version_min <= due]
        stragglers = [t for group in groups for t in group.members() if t.place in _UNFINISHED]
        if not stragglers:
            return inf
        done = np.array([t.output_tokens + self.progress.tokens.get(t.submit_id, 0.0) for t in stragglers])
        lengths = np.sort(self.lengths)
        further = np.linspace(0, lengths[-1], 65)
        num_longer = len(lengths) - np.searchsorted(lengths, done[:, None] + further)
        all_ended = np.prod(1 - num_longer[:, 1:] / np.maximum(num_longer[:, :1], 1), axis=0)
        tokens = further[1:][np.argmax(all_ended >= 0.8)]
        if done.max() > 1.05 * lengths[-1]:  # longer than any before, so not held by a limit
            tokens = max(tokens, 0.3 * done.max())
        return float(tokens * max(self.progress.steps_s.values()))


@dataclass(frozen=True)
class PaceAdmissionConfig(api.AdmissionConfig):
    window_steps: int = 4
    """Prompts change places within blocks of at most this many batches."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.window_steps < 1:
            raise ValueError(f"window_steps must be at least 1, got {self.window_steps}")


class PaceAdmission(api.Admission):
    """Starts each block of prompts before the next. A block ends early with its epoch, or with the run."""

    def __init__(self, config: PaceAdmissionConfig, rng: Any) -> None:
        super().__init__(config, rng)
        self.config, self.groups_per_step = config, max(1, config.batch_size // config.n_samples)
        self.tokens: dict[int, int] = {}  # of each prompt's last group
        self.blocks: dict[int, int] = {}  # by group
        self.last_block: set[int] = set()  # its prompts
        self.num_blocks = self.num_arrived = 0
        self.num_up = Counter[int]()  # environments, by group
        self.latest = api.GroupId(-1)  # the only group that may have started in part
        self.starts_ahead = self.has_begun = False

    def state_dict(self) -> dict[str, Any]:
        return {"tokens": self.tokens}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.tokens = state["tokens"]

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> list[api.Action]:
        ended = view.closed if isinstance(view.closed, api.PrepareEnvironment) else None
        if ended and (up := view.backlog.get(ended.trajectory_id)):
            self.num_up[up.group_id] += 1
            if self.num_up[up.group_id] < view.groups[up.group_id].size:
                return []
        elif isinstance(event, api.TrajectoryArrived) and event.group_id not in self.blocks:
            self.add_to_block(event, view)
        elif isinstance(event, api.TrajectoryFinished) and (
            done := view.trajectories.get(event.trajectory_id)
        ):
            if done.group_id in view.complete_groups:
                self.tokens[done.prompt_id] = view.groups[done.group_id].num_tokens
        elif isinstance(event, api.TrainStepFinished):
            self.blocks = {key: block for key, block in self.blocks.items() if key in view.groups}
            self.num_up = Counter({key: num for key, num in self.num_up.items() if key in view.groups})
        missing = self.config.window_steps * self.config.batch_size - len(view.backlog)
        if missing > 0 and view.supply is api.Supply.PULL and not (view.fetching or view.source_exhausted):
            return [api.FetchPrompts(max(missing, self.config.batch_size), "the next block")]
        if isinstance(event, api.PromptsFetched) and not self.has_begun:
            return [api.SetTimer("pace", now + 0.5, "environments that start at once keep their order")]
        self.has_begun |= isinstance(view.closed, api.SetTimer) or view.supply is not api.Supply.PULL
        return list(super().on_event(now, event, view)) if self.has_begun else []

    def add_to_block(self, event: api.TrajectoryArrived, view: api.ClusterView) -> None:
        is_full = len(self.last_block) >= self.config.window_steps * self.groups_per_step
        is_spare = self.num_arrived == (self.config.total_steps - view.first_version) * self.groups_per_step
        if is_full or is_spare or event.prompt_id in self.last_block:
            self.num_blocks, self.last_block = self.num_blocks + 1, set()
        self.last_block.add(event.prompt_id)
        self.blocks[event.group_id] = self.num_blocks
        self.num_arrived += 1

    def order(self, view: api.ClusterView, num_groups: int) -> Iterator[api.TrajectoryView]:
        if (begun := view.groups.get(self.latest)) and 0 < begun.num_started < begun.size:
            yield from (t for t in begun.members() if t.place is api.Place.BACKLOG)
        for group in self.choose(view, num_groups) if num_groups else ():
            self.latest = group.group_id
            yield from group.members()

    def choose(self, view: api.ClusterView, num_groups: int) -> Iterator[api.GroupView]:
        self.starts_ahead |= view.num_prepared > 0
        waiting = [group for group in view.groups.values() if not group.num_started]
        front = {t.group_id for t in islice(view.backlog.values(), view.num_prepared)}
        candidates = [group for group in waiting if group.group_id in front or not self.starts_ahead]
        for _, same in groupby(candidates, lambda group: self.blocks[group.group_id]):
            block = list(same)
            up = {g.group_id for g in block if self.num_up[g.group_id] >= g.size or not self.starts_ahead}
            longest_first = sorted(block, key=lambda group: -self.tokens.get(group.prompt_id, inf))
            yield from (group for group in longest_first if group.group_id in up)
            if len(block) > num_groups:
                return  # The next ones to come up get the remaining places.
            yield from (group for group in block if group.group_id not in up)
            num_groups -= len(block)
        yield from waiting[len(candidates) :]
