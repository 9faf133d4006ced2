"""A replica's rates and the load beside a trajectory, against values that are worked out by hand."""

from dataclasses import replace

import numpy as np
import pytest

from libra.planner.history import Tokens
from libra.planner.milp import set_within
from libra.planner.replica_model import ConcurrentLoad, ReplicaModel
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import StepModel
from tests.support.small_plans import history, problem, replica_cost

COST = replica_cost(1, base_s=0.02, each_s=1e-3, context_s=1e-6, prefill_s=1e-4, capacity=10_500)
SIZES = history([1000] * 4, prompt=500, payload=100, waits_s=5.0)
"""Two turns. The context grows from 500 to 1,600 tokens, so a mean token has 1,050 under it."""
EACH_S = 1e-3 + 1050e-6


def rates(cost=COST, sizes=SIZES, reloaded=None, **changes):
    """Return the rates on 8 GPUs with 64 in flight, where a replica is taken to decode 16 sequences."""
    given = problem(replicas=(cost,), **{"max_head_offpolicyness": 0} | changes)
    load = replace(ConcurrentLoad.of(given, sizes), reloaded=reloaded or Tokens())
    names = ("work_s", "steps_s", "longest_s", "overlap", "slots", "load_s")
    return dict(zip(names, ReplicaModel(cost, given, sizes).rates(load), strict=True))


def test_a_trajectory_costs_its_tokens_its_prompt_and_its_tool_result():
    found = rates()
    assert found["work_s"] == pytest.approx(1000 * EACH_S + 500e-4 + 100e-4)
    assert found["steps_s"] == pytest.approx(1000 * 0.02)
    assert found["longest_s"] == pytest.approx(1000 * (0.02 + EACH_S) + 5)
    assert (found["overlap"], found["slots"]) == pytest.approx((1, 10))


def test_the_scheduler_can_hold_fewer_sequences_than_the_cache():
    assert rates(max_num_seqs=8)["slots"] == 8


def test_a_groups_prompt_is_computed_once_on_each_of_four_replicas():
    assert rates()["work_s"] - rates(group_size=16)["work_s"] == pytest.approx(500e-4 * (1 - 4 / 16))


def test_a_slow_host_sets_the_time_of_a_prefill_and_begins_a_step_ahead():
    slow = replace(COST, eager_host_s=0.5, graph_host_s=0.5)
    decode_s = 0.02 + 16e-3
    assert rates(slow)["work_s"] == pytest.approx(1000 * EACH_S + 2 * (0.5 - 2 * decode_s))
    blocking = replace(slow, async_scheduling=False)
    assert rates(blocking)["work_s"] == pytest.approx(1000 * EACH_S + 2 * (0.5 - decode_s))


def test_a_host_that_cannot_keep_up_lengthens_every_step():
    assert rates(replace(COST, decode_host_per_seq_s=0.01))["steps_s"] == pytest.approx(
        1000 * 16 * (0.01 - EACH_S)
    )


@pytest.mark.parametrize(("lost_tokens", "computed_tokens"), [(200, 200), (5000, 4 * 10_500 / 32)])
def test_a_weight_load_computes_the_lost_contexts_again_up_to_what_the_caches_held(
    lost_tokens, computed_tokens
):
    token_s = (0.02 + 2048e-4) / 2048
    added_s = rates(reloaded=Tokens(own=lost_tokens))["work_s"] - rates()["work_s"]
    assert added_s == pytest.approx(computed_tokens * token_s)


def test_an_eviction_computes_each_turns_mean_context():
    model = ReplicaModel(COST, problem(replicas=(COST,)), SIZES)
    assert model.eviction_s() == pytest.approx(2 * 1050 * (0.02 + 2048e-4) / 2048)


def test_a_rarer_sync_spreads_a_weight_load_over_its_steps():
    once_s = problem().sync.load_s(1)
    assert rates(max_head_offpolicyness=3, sync_interval=2)["load_s"] == pytest.approx(once_s / 2)


def test_the_last_in_the_queue_waits_for_the_rounds_before_it():
    # 32 begin and 8 fit, so 24 queue for three rounds of 20 + 5 s. The last eighth stands at 11/12 of that queue.
    found = rates(max_concurrent_rollouts=8)
    assert found["longest_s"] == pytest.approx(1000 * (0.02 + EACH_S) + 5 + 3 * 25 * 11 / 12, rel=0.005)


def test_others_generate_as_many_tokens_beside_a_trajectory_as_the_shorter_of_the_two_has():
    lengths = [100, 400, 400, 2000]
    load = ConcurrentLoad.of(problem(max_head_offpolicyness=0), history(lengths))
    assert load.overlap == pytest.approx([sum(min(n, m) for m in lengths) / sum(lengths) for n in lengths])


def test_other_batches_work_evenly_beside_a_trajectory():
    load = ConcurrentLoad.of(problem(max_head_offpolicyness=1), history([500, 1500]))
    # Half of the cycle is its own batch, of which it sees 500 of 1,000 tokens. Of the other half it sees a third.
    assert load.overlap == pytest.approx([(0.5 + 1 / 3) / 2, 1])


@pytest.mark.parametrize("routing", ["by_length", "by_size", "evenly"])
@pytest.mark.parametrize(("limit", "in_flight"), [(0, 32), (4, 8)])
def test_the_integer_program_finds_replicas_for_exactly_the_steps_that_some_replicas_reach(
    routing, limit, in_flight
):
    costs = (replica_cost(1), replica_cost(2, base_s=0.012, each_s=6e-5))
    changes = {"max_head_offpolicyness": limit, "max_concurrent_rollouts": in_flight}
    given = problem(replicas=costs, routing=routing, **changes)
    model, sets = StepModel(given, history()), ReplicaSets.of(given)
    every_set = np.array(
        [(ones, twos) for ones in range(7) for twos in range(4) if 0 < ones + 2 * twos <= 6], float
    )
    best_s = model.step_s(model.rollout(every_set), 1.0).min()
    assert set_within(model, sets, 2, 1.0, 1.001 * best_s) is not None
    assert set_within(model, sets, 2, 1.0, 0.999 * best_s) is None
