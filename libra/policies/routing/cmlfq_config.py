"""Settings of the `cmlfq` router and their validation. The keys match docs/reference/cluster_manual.md."""

from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, Literal

from libra.policies.prediction.signals import CHARACTERS_PER_TOKEN, SignalConfig
from libra.policies.prediction.tree import TreeConfig
from libra.policies.routing.bucket_sizes import derived_sizes
from libra.policies.routing.buckets import DEFAULT_BUCKETS, Bucket, check_buckets

_SMALL_TOKENS: Final = 500
_LARGE_TOKENS: Final = 5000
"""The default size above which a tool output is large. Both size limits come from the Libra paper's public code."""


@dataclass(frozen=True, slots=True)
class CmlfqConfig:
    """Settings of the `cmlfq` (C-MLFQ) router. The defaults follow its authors' code."""

    scheduler_type: Literal["cmlfq"] = "cmlfq"
    cmlfq_buckets: tuple[Bucket, ...] = DEFAULT_BUCKETS
    """The buckets of remaining trajectory length, in increasing order. A TP size may serve several buckets."""
    cmlfq_default_bucket: str = ""
    """The bucket in which a trajectory without a length prediction starts. Empty means the first bucket."""
    cmlfq_rebuild_interval: int = 1
    """The number of completed trajectories between updates of the prefix tree that predicts lengths."""
    cmlfq_tree_path: str = ""
    """The file stem for saving the trajectory history. A relative path is under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """A saved trajectory history to start from: `<stem>.json`, its stem or one log, relative to the
    experiment file.
    """
    cmlfq_min_support: int = 1
    """The number of trajectories that a prefix tree node must have seen before it is used for predictions."""
    cmlfq_payload_small_tokens: int | None = None
    """The maximum number of tokens in a tool output that counts as small. It is 500 if unset."""
    cmlfq_payload_large_tokens: int | None = None
    """The number of tokens above which a tool output counts as large. It is 5,000 if unset."""
    cmlfq_payload_small_chars: int | None = None
    """The maximum characters in a small tool output, at four per token. It replaces the token limit."""
    cmlfq_payload_large_chars: int | None = None
    """The characters above which a tool output is large, at four per token. It replaces the token limit."""
    cmlfq_use_prompt_id: bool = True
    """Use the prompt id to predict the remaining length."""
    cmlfq_use_turn: bool = True
    """Predict the remaining length from the whole sequence of tool results. If false, use only the last one."""
    cmlfq_use_outcome: bool = True
    """Use the tool's success, failure or timeout to predict the remaining length."""
    cmlfq_use_payload: bool = True
    """Use the size of the tool's output to predict the remaining length."""
    cmlfq_use_tool: bool = True
    """Use the tool's name to predict the remaining length."""
    cmlfq_shared_load_dir: str = ""
    """The folder through which executors share their replica loads. A relative path is under the run's `logs/`."""
    cmlfq_shared_load_ttl_s: float = 60.0
    """The time after which another router's load report expires. It must be at least two heartbeats."""
    cmlfq_shared_load_heartbeat_s: float = 10.0
    """The interval between reads of the other routers' load reports. It must be at least 1 second."""
    cmlfq_level_tokens: tuple[int, ...] = ()
    """The counts of tokens generated in a bucket at which a trajectory drops one priority level. Empty means
    one level.
    """
    cmlfq_ageing_s: float = 60.0
    """The waiting time after which a trajectory is promoted by one priority level. The default is about one
    long turn.
    """
    max_queue_length: int = field(default=100, metadata={"spills": True})
    """The maximum number of turns in flight per replica. A full replica passes work on to others. The default
    rises to a replica's share of `max_concurrent_rollouts`, so that it holds nothing back.
    """
    enable_fallback: bool = True
    """Let trajectories spill to other buckets when their own is full or crowded."""
    cmlfq_spill_ratio: float | None = None
    """How crowded a bucket must be before trajectories spill to another, as the ratio of the two buckets'
    trajectories per GPU, such as 1.25. Null is the paper's rule, which spills only from a full bucket.
    """
    cmlfq_count_tool_tokens: bool = True
    """Count tool output tokens in the remaining length, in addition to generated tokens."""
    cmlfq_predict_start: bool = False
    """Start a trajectory in the bucket of its predicted total length, if the prefix trees agree on a bucket."""
    cmlfq_buckets_follow_plan: bool | None = None
    """Reassign the existing replicas' TP sizes to the buckets whenever a bucket would have no replica. Null
    does so only for the default buckets.
    """

    def __post_init__(self) -> None:
        check_buckets(self.cmlfq_buckets, "cmlfq_buckets")
        names = [bucket.name for bucket in self.cmlfq_buckets]
        if self.cmlfq_default_bucket and self.cmlfq_default_bucket not in names:
            raise ValueError(
                f"cmlfq_default_bucket {self.cmlfq_default_bucket} is not a bucket; there are "
                f"{', '.join(names)}"
            )
        for name in ("cmlfq_rebuild_interval", "cmlfq_min_support", "max_queue_length"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, not {getattr(self, name)}")
        levels = self.cmlfq_level_tokens
        if any(a >= b for a, b in pairwise((0, *levels))):
            raise ValueError(f"cmlfq_level_tokens must be positive and increasing, not {list(levels)}")
        if not self.cmlfq_ageing_s > 0:
            raise ValueError(
                f"cmlfq_ageing_s must be positive, got {self.cmlfq_ageing_s}; for one level only, set "
                "cmlfq_level_tokens: []"
            )
        if self.cmlfq_spill_ratio is not None and not self.cmlfq_spill_ratio >= 1:
            raise ValueError(
                f"cmlfq_spill_ratio must be at least 1, or null for the paper's rule, got {self.cmlfq_spill_ratio}"
            )
        check_shared_load(self.cmlfq_shared_load_ttl_s, self.cmlfq_shared_load_heartbeat_s)
        self.signals()

    def check_replicas(self, tp_degrees: Collection[int]) -> None:
        """Check that the length buckets match the TP sizes of the run's initial replicas.

        Raises:
            ValueError: If a bucket has no replica, or a replica would never get work.
        """
        sizes = self.bucket_sizes(tp_degrees)
        named = {tp for tps in sizes for tp in tps}
        for bucket, tps in zip(self.cmlfq_buckets, sizes, strict=True):
            if not set(tps) & set(tp_degrees):
                raise ValueError(
                    f"cmlfq_buckets: bucket {bucket.name} has tp {_listed(bucket.tp)}, and there are replicas "
                    f"of tp {_listed(tp_degrees)} only; fix its tp, or add an instance to "
                    "heterogeneous_rollout.instances, or set cmlfq_buckets_follow_plan: true"
                )
        left = set(tp_degrees) - named
        if left and not self.enable_fallback:
            raise ValueError(
                f"cmlfq_buckets: no bucket has tp {_listed(left)}, so these replicas would stay idle; name it "
                "in a bucket, or set enable_fallback: true"
            )

    def bucket_sizes(self, tp_degrees: Collection[int]) -> list[tuple[int, ...]]:
        """Return the TP sizes that serve each length bucket, given the sizes of the available replicas."""
        follows = self.cmlfq_buckets_follow_plan
        if follows is None:
            follows = tuple(self.cmlfq_buckets) == DEFAULT_BUCKETS
        if follows:
            return derived_sizes(self.cmlfq_buckets, tp_degrees)
        return [bucket.tp for bucket in self.cmlfq_buckets]

    def start_bucket(self) -> int:
        """Return the index of the bucket in which a trajectory without a length prediction starts."""
        names = [bucket.name for bucket in self.cmlfq_buckets]
        return names.index(self.cmlfq_default_bucket) if self.cmlfq_default_bucket else 0

    def signals(self) -> SignalConfig:
        """Return the settings that select which features of a tool result are used to predict lengths.

        Raises:
            ValueError: If the tool output size limits are inconsistent.
        """
        small, large = self.cmlfq_payload_small_tokens, self.cmlfq_payload_large_tokens
        in_chars = self.cmlfq_payload_small_chars, self.cmlfq_payload_large_chars
        limits: tuple[float, float] = (
            _SMALL_TOKENS if small is None else small,
            _LARGE_TOKENS if large is None else large,
        )
        if in_chars != (None, None):
            if (small, large) != (None, None):
                raise ValueError(
                    "cmlfq_payload_small_chars: payload limits are in tokens already; give one pair"
                )
            if in_chars[0] is None or in_chars[1] is None:
                raise ValueError(
                    "cmlfq_payload_small_chars and cmlfq_payload_large_chars go together; give both"
                )
            limits = (in_chars[0] / CHARACTERS_PER_TOKEN, in_chars[1] / CHARACTERS_PER_TOKEN)
        if not 0 <= limits[0] <= limits[1]:
            raise ValueError(
                f"cmlfq_payload_small_* ({limits[0]:g} tokens) must not exceed cmlfq_payload_large_* ({limits[1]:g})"
            )
        return SignalConfig(
            *limits, tool=self.cmlfq_use_tool, outcome=self.cmlfq_use_outcome, payload=self.cmlfq_use_payload
        )

    def trees(self) -> TreeConfig:
        """Return the settings of the prefix trees that predict remaining lengths."""
        return TreeConfig(
            self.cmlfq_min_support,
            by_prompt=self.cmlfq_use_prompt_id,
            ordered=self.cmlfq_use_turn,
            count_payloads=self.cmlfq_count_tool_tokens,
        )


def check_shared_load(ttl_s: float, heartbeat_s: float) -> None:
    """Validate the timing of the load reports that routers share.

    Raises:
        ValueError: If the heartbeat is under a second, or the TTL is under two heartbeats, so that a report
            could expire between them.
    """
    if not 1 <= heartbeat_s < inf:
        raise ValueError(f"cmlfq_shared_load_heartbeat_s must be at least 1, not {heartbeat_s:g}")
    if not 2 * heartbeat_s <= ttl_s < inf:
        raise ValueError(
            f"cmlfq_shared_load_ttl_s must be at least two heartbeats ({2 * heartbeat_s:g}), not {ttl_s:g}"
        )


def _listed(tps: Collection[int]) -> str:
    return ", ".join(map(str, sorted(set(tps))))
