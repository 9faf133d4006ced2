"""Settings of `cmlfq`, with the names of the cluster manual, and what of them can be refused before a run."""

from collections.abc import Collection
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from typing import Final, Literal

from libra.policies.causal.signals import CHARACTERS_PER_TOKEN, SignalConfig
from libra.policies.causal.tree import TreeConfig
from libra.policies.routing._bucket_sizes import derived_sizes
from libra.policies.routing.buckets import DEFAULT_BUCKETS, Bucket, check_buckets

_SMALL_TOKENS: Final = 500
_LARGE_TOKENS: Final = 5000
"""Payload limits of the public Libra artifact's defaults."""


@dataclass(frozen=True, slots=True)
class CmlfqConfig:
    """Config of `cmlfq`. The defaults are the rules of its authors' code."""

    scheduler_type: Literal["cmlfq"] = "cmlfq"
    cmlfq_buckets: tuple[Bucket, ...] = DEFAULT_BUCKETS
    """Buckets by remaining length, with increasing limits; a TP size may be in several."""
    cmlfq_default_bucket: str = ""
    """Starting bucket of a trajectory without a prediction; empty means the first."""
    cmlfq_rebuild_interval: int = 1
    """Completed trajectories between updates of the prefix tree."""
    cmlfq_tree_path: str = ""
    """File stem for saving the trajectory history; a relative path lies under the run's `evidence/`."""
    cmlfq_warm_start_tree: str = ""
    """History to start from: `<stem>.json`, its stem or one log, relative to the experiment file."""
    cmlfq_min_support: int = 1
    """Visits that a tree node needs before it is used."""
    cmlfq_payload_small_tokens: int | None = None
    """Maximum tokens of a small tool output; 500 if unset."""
    cmlfq_payload_large_tokens: int | None = None
    """Tokens above which a tool output is large; 5,000 if unset."""
    cmlfq_payload_small_chars: int | None = None
    """Maximum characters of a small tool output, at four per token; replaces the token limit."""
    cmlfq_payload_large_chars: int | None = None
    """Characters above which a tool output is large, at four per token; replaces the token limit."""
    cmlfq_use_prompt_id: bool = True
    """Use the prompt id to predict the remaining length."""
    cmlfq_use_turn: bool = True
    """Predict from the whole sequence of tool results; false uses only the last one."""
    cmlfq_use_outcome: bool = True
    """Use the tool's success, failure or timeout to predict the remaining length."""
    cmlfq_use_payload: bool = True
    """Use the size of the tool's output to predict the remaining length."""
    cmlfq_use_tool: bool = True
    """Use the tool's name to predict the remaining length."""
    cmlfq_shared_load_dir: str = ""
    """Folder through which executors share their load; a relative path lies under the run's `logs/`."""
    cmlfq_shared_load_ttl_s: float = 60.0
    """Time until a silent router's load expires; at least two heartbeats."""
    cmlfq_shared_load_heartbeat_s: float = 10.0
    """Interval between reads of the other routers' load; at least 1."""
    cmlfq_level_tokens: tuple[int, ...] = ()
    """Tokens generated in a bucket at which each next queue level begins; empty means one level."""
    cmlfq_ageing_s: float = 60.0
    """Waiting time that promotes a trajectory by one level; the default is about one long turn."""
    max_queue_length: int = 100
    """Maximum turns in flight per replica."""
    enable_fallback: bool = True
    """Let trajectories spill to other buckets when their own is full or crowded."""
    cmlfq_spill_ratio: float | None = None
    """A bucket is crowded at this many times another's trajectories per GPU, such as 1.25; null is the paper's rule,
    which spills only from a full bucket."""
    cmlfq_count_tool_tokens: bool = True
    """Count the tools' outputs in the remaining length, beside the generated tokens."""
    cmlfq_predict_start: bool = False
    """Start a trajectory in the bucket of the total length that the trees predict, if they agree on one."""
    cmlfq_buckets_follow_plan: bool | None = None
    """Take the buckets' TP sizes from the replicas whenever a bucket would have none; null does so for the default
    buckets only."""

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
        """Raise ValueError where the replicas that a run begins with leave a bucket, or a replica, without work."""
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
        """Return the TP sizes of each bucket, in a pool with replicas of these sizes."""
        follows = self.cmlfq_buckets_follow_plan
        if follows is None:
            follows = tuple(self.cmlfq_buckets) == DEFAULT_BUCKETS
        if follows:
            return derived_sizes(self.cmlfq_buckets, tp_degrees)
        return [bucket.tp for bucket in self.cmlfq_buckets]

    def start_bucket(self) -> int:
        """Index of the bucket in which a trajectory starts that nothing is known of."""
        names = [bucket.name for bucket in self.cmlfq_buckets]
        return names.index(self.cmlfq_default_bucket) if self.cmlfq_default_bucket else 0

    def signals(self) -> SignalConfig:
        """What causal states are made of. Raises ValueError."""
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
        """Of the prefix trees."""
        return TreeConfig(
            self.cmlfq_min_support,
            by_prompt=self.cmlfq_use_prompt_id,
            ordered=self.cmlfq_use_turn,
            count_payloads=self.cmlfq_count_tool_tokens,
        )


def check_shared_load(ttl_s: float, heartbeat_s: float) -> None:
    """Raise ValueError where a load would be forgotten between two heartbeats, or written more than once a second."""
    if not 1 <= heartbeat_s < inf:
        raise ValueError(f"cmlfq_shared_load_heartbeat_s must be at least 1, not {heartbeat_s:g}")
    if not 2 * heartbeat_s <= ttl_s < inf:
        raise ValueError(
            f"cmlfq_shared_load_ttl_s must be at least two heartbeats ({2 * heartbeat_s:g}), not {ttl_s:g}"
        )


def _listed(tps: Collection[int]) -> str:
    return ", ".join(map(str, sorted(set(tps))))
