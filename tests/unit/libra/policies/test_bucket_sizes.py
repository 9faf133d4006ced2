"""C-MLFQ's buckets take their TP sizes from the plan, unless the user gave them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libra.migrations.config import migrated
from libra.policies.routing.buckets import DEFAULT_BUCKETS, Bucket
from libra.policies.routing.cmlfq import CmlfqConfig

OWN = (Bucket("a", (2,), 10), Bucket("b", (4,), 20), Bucket("c", (8,), 30))


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([4, 2, 2], [(1, 2), (4, 8)]),
        ([4, 4], [(4,), (4,)]),
        ([1, 2], [(1,), (2,)]),
        ([4, 8, 16], [(4, 8), (16,)]),
    ],
)
def test_the_default_buckets_keep_their_sizes_unless_one_would_be_empty(sizes, expected):
    assert CmlfqConfig().bucket_sizes(sizes) == expected


def test_given_buckets_follow_only_on_request():
    assert CmlfqConfig(cmlfq_buckets=OWN).bucket_sizes([1, 2]) == [(2,), (4,), (8,)]
    follows = CmlfqConfig(cmlfq_buckets=OWN, cmlfq_buckets_follow_plan=True)
    assert follows.bucket_sizes([1, 2]) == [(1,), (1,), (2,)]


@given(
    st.sets(st.sampled_from([1, 2, 4, 8, 16]), min_size=1), st.sampled_from([DEFAULT_BUCKETS, OWN, OWN[:1]])
)
def test_buckets_that_follow_accept_any_replicas_and_give_longer_ones_no_smaller_size(sizes, buckets):
    config = CmlfqConfig(cmlfq_buckets=buckets, cmlfq_buckets_follow_plan=True)
    config.check_replicas(sizes)
    largest = [max(set(each) & sizes) for each in config.bucket_sizes(sizes)]
    assert largest == sorted(largest)


def test_a_record_without_the_new_keys_replays_under_the_earlier_rules():
    stored = {
        "heterogeneous_rollout": {"scheduling": {"scheduler_type": "cmlfq"}},
        "global_resource_planner": {"enabled": True},
    }
    read = migrated(stored, 1)
    assert read["heterogeneous_rollout"]["scheduling"]["cmlfq_buckets_follow_plan"] is False
    planner = read["global_resource_planner"]
    assert (planner["plain_gain_ratio"], planner["length_trend"]) == (None, "exponential")
