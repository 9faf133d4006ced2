"""A router that sends each turn to the replica with the lowest expected time to finish.

This is the router that C-MLFQ's authors call `cmlfq_cost` (NetX-lab/Libra, 2026). A trajectory starts on the
smallest TP size. After each tool call, its remaining length is predicted from earlier trajectories with the
same sequence of tool results, which a prefix tree stores. The next turn goes to the replica that minimizes
the expected decoding time plus the time to prefill the context there. On a tie, the trajectory does not move.

Differences from the original: Times come from Libra's cost model, at the replica's current number of
trajectories. A move always prefills again and never copies the KV cache. Each prompt has a tree, and the
least recently updated trees are evicted.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from libra import api

_SAMPLES_PER_NODE = 200
"""The number of recent remaining-length samples kept at each prefix tree node."""
_MAX_TREES = 2000
_MAX_DEPTH = 64
_MAX_NODES = 4096
_PAYLOAD_TOKENS = (500, 5000)
"""The maximum token counts of the "small" and "medium" size classes of tool results."""
_CHUNK_TOKENS = 2048

_State: TypeAlias = tuple[str, str, int]
_Tree: TypeAlias = dict[tuple[_State, ...], deque[int]]


@dataclass(frozen=True)
class ResidualCostConfig:
    bucket_tokens: tuple[int, ...] = (5000,)
    """The upper bound in tokens of each remaining-length bucket, except the last, which is unbounded."""
    decode_s: dict[int, tuple[float, ...]] = field(default_factory=dict[int, tuple[float, ...]])
    """The remaining decoding time of each length bucket, by TP size. It overrides Libra's cost model."""
    max_queue_length: int = 1_000_000
    cmlfq_warm_start_tree: str = ""

    def __post_init__(self) -> None:
        if list(self.bucket_tokens) != sorted(set(self.bucket_tokens)):
            raise ValueError(f"bucket_tokens must increase, got {list(self.bucket_tokens)}")
        if any(len(times) != len(self.bucket_tokens) + 1 for times in self.decode_s.values()):
            raise ValueError(
                f"decode_s needs {len(self.bucket_tokens) + 1} times for each TP size, one a bucket"
            )
        if self.max_queue_length < 1:
            raise ValueError(f"max_queue_length must be at least 1, got {self.max_queue_length}")


class ResidualCost:
    def __init__(
        self, config: ResidualCostConfig, rng: Any, costs: Mapping[int, Any], evidence: Sequence[Any]
    ) -> None:
        self.config, self.costs = config, costs
        self.placement = api.Placement(self.choose)
        self.everybody: _Tree = {}
        self.of_prompt: dict[int, _Tree] = {}  # Ordered from least to most recently updated.
        # By trajectory: each tool result, with the number of tokens generated before it.
        self.paths: dict[int, list[tuple[_State, int]]] = {}
        for done in evidence:
            path = [(_state(r.tool, r.status, r.payload_tokens), r.output_tokens) for r in done.returns]
            self.learn(done.prompt_id, path, done.output_tokens)

    def on_event(self, now: float, event: api.Event, view: api.ClusterView) -> Iterable[api.Action]:
        if isinstance(event, api.ToolReturned) and (t := view.trajectories.get(event.trajectory_id)):
            state = _state(event.tool_name, event.status, event.payload_tokens)
            self.paths.setdefault(t.trajectory_id, []).append((state, t.output_tokens))
        elif isinstance(event, api.TurnFinished) and event.next_step is not api.NextStep.TOOL:
            if t := view.trajectories.get(event.trajectory_id):
                self.learn(t.prompt_id, self.paths.pop(t.trajectory_id, []), t.output_tokens)
        elif isinstance(event, api.TrajectoriesDropped):
            self.paths = {key: path for key, path in self.paths.items() if key in view.trajectories}
        return self.placement.on_event(event, view)

    def learn(self, prompt_id: int, path: list[tuple[_State, int]], total_tokens: int) -> None:
        """Record how many tokens a finished trajectory generated after each tool result, for predictions.

        The lengths are stored both for its prompt and for all prompts. Trajectories without tool calls are
        ignored.

        Args:
            path: Each tool result, with the number of tokens generated before it.
        """
        if not path:
            return
        own = self.of_prompt[prompt_id] = self.of_prompt.pop(prompt_id, {})
        if len(self.of_prompt) > _MAX_TREES:
            del self.of_prompt[next(iter(self.of_prompt))]
        states = tuple(state for state, _ in path)
        for tree in (own, self.everybody):
            for depth, generated in enumerate([0, *(tokens for _, tokens in path[:_MAX_DEPTH])]):
                if states[:depth] in tree or len(tree) < _MAX_NODES:
                    tree.setdefault(states[:depth], deque(maxlen=_SAMPLES_PER_NODE)).append(
                        total_tokens - generated
                    )

    def histogram(self, t: api.TrajectoryView) -> list[tuple[int, float, float]]:
        """Predict a trajectory's remaining length, as (length bucket, probability, mean tokens) tuples.

        The prediction uses the longest matching prefix of tool results in the prompt's tree, or else the global one.
        """
        tree = self.of_prompt.get(t.prompt_id, self.everybody)
        states = tuple(state for state, _ in self.paths.get(t.trajectory_id, ())[:_MAX_DEPTH])
        while states and states not in tree:
            states = states[:-1]
        lengths = tree.get(states, ())
        buckets: dict[int, list[int]] = {}
        for tokens in lengths:
            buckets.setdefault(bisect_left(self.config.bucket_tokens, tokens), []).append(tokens)
        return [(key, len(each) / len(lengths), sum(each) / len(each)) for key, each in buckets.items()]

    def choose(self, t: api.TrajectoryView, view: api.ClusterView) -> tuple[api.ReplicaId, str] | None:
        options = [
            r
            for r in view.replicas_in(api.ReplicaStatus.READY)
            if r.replica_id == t.replica_id or r.num_resident < self.config.max_queue_length
        ]
        if not options:
            return None
        histogram = self.histogram(t) if t.trajectory_id in self.paths else []
        if not histogram:
            first = min(options, key=lambda r: (r.replica_id != t.replica_id, r.tp, r.num_resident))
            return first.replica_id, "nothing known"
        seconds = {r.replica_id: self.expected_s(t, r, histogram) for r in options}
        best = min(
            options, key=lambda r: (seconds[r.replica_id], r.replica_id != t.replica_id, r.num_resident)
        )
        return best.replica_id, f"{seconds[best.replica_id]:.1f} s expected"

    def expected_s(
        self, t: api.TrajectoryView, replica: api.ReplicaView, histogram: list[tuple[int, float, float]]
    ) -> float:
        """Return the expected time for the trajectory to finish on this replica, including any prefill."""
        cost, moves = self.costs[replica.tp], replica.replica_id != t.replica_id
        table = self.config.decode_s.get(replica.tp)
        batch = replica.num_resident + moves
        total_s = cost.prompt_s(t.prompt_tokens, _CHUNK_TOKENS) if moves else 0.0
        for bucket, share, tokens in histogram:
            modelled_s = tokens * cost.decode_s(batch, batch * round(t.prompt_tokens + tokens / 2))
            total_s += share * (table[bucket] if table else modelled_s)
        return total_s


def _state(tool: str, status: api.ToolStatus, payload_tokens: int) -> _State:
    return tool, str(status), bisect_left(_PAYLOAD_TOKENS, payload_tokens)
