"""Lower bounds: valid prices for every batch, and figures near what simulations of plain cases come to."""

import dataclasses
from math import isnan

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given, settings

from libra.config.reading.tree import Document
from libra.job.resolve import resolve
from sim.backend.bounds.makespan import Done, makespan_bounds
from sim.backend.bounds.work import MAX_TURNS, Amount, WorkColumns, best_token_times
from sim.backend.cluster import build_backend
from sim.backend.config import SimConfig
from sim.backend.episodes import ChunkLists
from sim.engine.clock import TICKS_PER_S
from sim.engine.cost import CostTable
from sim.engine.spec import EngineSpec
from sim.runner.simulation import simulate
from tests.support.costs import round_cost
from tests.support.examples import examples

TREE = {
    "name": "bounded",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-8B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "train_gpus": 0,
    "n_samples": 1,
    "max_concurrent_rollouts": 500,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}], "max_model_len": 40_960},
    "workload": {"kind": "turns", "path": "turns.csv"},
}
HEAD = "trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s\n"


def experiment(folder, turns, **changes):
    (folder / "turns.csv").write_text(HEAD + turns)
    return resolve(Document(TREE | changes, {}, folder), {"sim": SimConfig})


def figures_of(folder, turns, **changes):
    return simulate(experiment(folder, turns, **changes), folder / "run", level="summary")[1]


def work_and_plans(folder, turns, **changes):
    backend = build_backend(experiment(folder, turns, **changes))
    columns = WorkColumns(600.0)
    while (chunk := backend.workload.next_chunk()) is not None:
        columns.add(chunk, ChunkLists(chunk))
    return columns.work(), backend.replicas


def equal_trajectories(count, turn="0,400,300,shell,1.0"):
    return "".join(f"t{i},{turn}\n" for i in range(count))


@st.composite
def steps(draw):
    """A replica and a batch that it may hold: decoding sequences as (unshared, shared) tokens, prefills as chunks."""
    seqs = draw(st.sampled_from([1, 3, 8, 64]))
    spec = EngineSpec(
        max_num_seqs=seqs, max_num_batched_tokens=draw(st.sampled_from([64, 2048])), num_blocks=200
    )
    cost = round_cost(
        decode_per_context_token_s=draw(st.sampled_from([0.0, 3e-8])),
        prefill_base_s=draw(st.sampled_from([0.0, 3e-3, 6e-3])),
        prefill_per_token_s=draw(st.sampled_from([0.0, 1e-6, 1e-4])),
        experts_s=draw(st.sampled_from([0.0, 5e-3])),
        num_experts=64,
        experts_per_token=8,
    )
    table = CostTable.from_cost(cost, seqs)
    batch = draw(st.integers(0, seqs))
    room = spec.num_blocks * spec.block_size
    unshared = []
    for _ in range(batch):
        unshared.append(draw(st.integers(1, max(1, room - (batch - len(unshared))))))
        room -= unshared[-1]
    shared = [draw(st.integers(0, 500)) for _ in unshared]
    chunks = []
    budget = spec.max_num_batched_tokens - batch
    while len(chunks) + batch < seqs and budget > 0 and (draw(st.booleans()) or not (batch or chunks)):
        chunk = draw(st.integers(1, budget))
        chunks.append((draw(st.integers(0, 3000)), chunk))
        budget -= chunk
    return spec, table, unshared, shared, chunks


AMOUNTS = st.builds(Amount, *(st.sampled_from([0.0, 1.0, 1e3, 1e6]) for _ in range(5)))


@settings(max_examples=examples(400), deadline=None)
@given(step=steps(), amount=AMOUNTS)
def test_no_step_is_shorter_than_the_prices_of_its_tokens(step, amount):
    spec, table, unshared, shared, chunks = step
    prices = best_token_times(table, spec, amount)
    batch, context = len(unshared), sum(unshared) + sum(shared)
    if chunks:
        tokens = sum(chunk for _, chunk in chunks)
        attention_x2 = sum(chunk * (2 * before + chunk) for before, chunk in chunks)
        ticks = table.mixed(batch, context, tokens, attention_x2)
    else:
        tokens = attention_x2 = 0
        ticks = table.base[batch] + table.per_context[batch] * context
    priced = prices.work_s(Amount(batch, sum(unshared), tokens, context, attention_x2 / 2))
    assert priced <= ticks / TICKS_PER_S * (1 + 1e-9) + 2 / TICKS_PER_S


def test_one_trajectory_alone_is_its_own_bound(tmp_path):
    turns = "a,0,3000,500,shell,4.0\na,1,3700,800,submit,2.0\n"
    figures = figures_of(tmp_path, turns)
    assert figures["makespan_bound_s"] == figures["bound_longest_s"]
    assert 0 <= figures["bound_gap"] < 0.02


def test_full_replicas_are_near_the_bound_of_their_work(tmp_path):
    rollout = TREE["heterogeneous_rollout"] | {"scheduling": {"max_queue_length": 256}}
    figures = figures_of(
        tmp_path,
        equal_trajectories(1536, "0,64,1200,shell,0"),
        max_concurrent_rollouts=1536,
        heterogeneous_rollout=rollout,
    )
    assert figures["makespan_bound_s"] == figures["bound_work_s"]
    assert 0 <= figures["bound_gap"] < 0.05


def test_twice_the_replicas_halve_the_work_and_not_the_longest(tmp_path):
    def bounds(count):
        rollout = {"instances": [{"tp": 1, "count": count}]}
        work, plans = work_and_plans(
            tmp_path, equal_trajectories(400, "0,400,300,shell,0"), heterogeneous_rollout=rollout
        )
        return makespan_bounds(work, plans, Done(400))

    two, four = bounds(2), bounds(4)
    assert four["bound_work_s"] == pytest.approx(two["bound_work_s"] / 2)
    assert four["bound_longest_s"] == two["bound_longest_s"]


def test_replicas_of_two_kinds_have_no_more_than_their_capacities_together(tmp_path):
    def work_s(*instances):
        rollout = {"instances": [{"tp": tp, "count": count} for tp, count in instances]}
        work, plans = work_and_plans(
            tmp_path, equal_trajectories(400, "0,400,300,shell,0"), heterogeneous_rollout=rollout
        )
        return makespan_bounds(work, plans, Done(400))["bound_work_s"]

    one, other, both = work_s((1, 4)), work_s((4, 1)), work_s((1, 4), (4, 1))
    # Equal trajectories: no mix of tokens suits one kind better, so the rates add up.
    assert both == pytest.approx(1 / (1 / one + 1 / other), rel=0.03)


def test_less_done_is_a_lower_bound(tmp_path):
    turns = "".join(f"t{i},0,100,{50 * (i + 1)},shell,{i}.0\n" for i in range(8))
    work, plans = work_and_plans(tmp_path, turns)
    found = [makespan_bounds(work, plans, Done(count)) for count in range(1, 9)]
    for part in ("makespan_bound_s", "bound_longest_s", "bound_work_s"):
        values = [one[part] for one in found]
        assert values == sorted(values)
        assert values[0] < values[-1]
    resumed = makespan_bounds(work, plans, Done(8, num_resumed=3))
    assert resumed["makespan_bound_s"] < found[-1]["makespan_bound_s"]
    assert isnan(makespan_bounds(work, plans, Done(0))["makespan_bound_s"])
    assert isnan(makespan_bounds(work, plans, Done(9))["makespan_bound_s"])
    assert isnan(makespan_bounds(None, plans, Done(1))["makespan_bound_s"])


def test_a_step_waits_for_its_trajectories_and_for_the_step_before(tmp_path):
    turns = "".join(f"t{i},0,100,10,shell,{i}.0\n" for i in range(4))
    work, plans = work_and_plans(tmp_path, turns)
    alone_s = [makespan_bounds(work, plans, Done(count))["bound_longest_s"] for count in range(1, 5)]
    slow = makespan_bounds(work, plans, Done(4, ((2, 5.0), (2, 5.0))))["bound_train_s"]
    assert slow == pytest.approx(alone_s[1] + 10.0)
    quick = makespan_bounds(work, plans, Done(4, ((2, 0.5), (2, 0.5))))["bound_train_s"]
    assert quick == pytest.approx(alone_s[3] + 0.5)


def test_what_no_replica_can_serve_does_not_count(tmp_path):
    work, plans = work_and_plans(
        tmp_path, "a,0,100,10,shell,1.0\nb,0,100,20,shell,1.0\nb,1,99000,9000,shell,1\n"
    )
    assert isnan(makespan_bounds(work, plans, Done(2))["makespan_bound_s"])
    only = work_and_plans(tmp_path, "a,0,100,10,shell,1.0\n")[0]
    found, expected = (makespan_bounds(one, plans, Done(1)) for one in (work, only))
    assert found == pytest.approx(expected, nan_ok=True)


def test_a_groups_prompt_is_computed_once(tmp_path):
    turns = "a,0,1600,1,shell,0\n"
    one = work_and_plans(tmp_path, turns)[0]
    group, plans = work_and_plans(tmp_path, turns, n_samples=4)
    assert (one.shared_tokens.tolist(), group.shared_tokens.tolist()) == ([0], [1600] * 4)
    alone_s = makespan_bounds(one, plans, Done(1))["bound_work_s"]
    together_s = makespan_bounds(group, plans, Done(4))["bound_work_s"]
    # The last of 100 blocks is computed by each of them.
    assert together_s == pytest.approx(alone_s * (99 + 4) / 100, rel=0.01)
    apart = [
        dataclasses.replace(p, spec=dataclasses.replace(p.spec, enable_prefix_caching=False)) for p in plans
    ]
    assert makespan_bounds(group, apart, Done(4))["bound_work_s"] == pytest.approx(4 * alone_s, rel=0.01)


def test_late_arrivals_push_the_bound_of_the_work_back(tmp_path):
    late = work_and_plans(tmp_path, equal_trajectories(50))[0]
    late = dataclasses.replace(late, begin_s=np.repeat([0.0, 100.0], 25))
    plans = build_backend(experiment(tmp_path, equal_trajectories(1))).replicas
    found = makespan_bounds(late, plans, Done(50))
    assert found["bound_work_s"] > 100.0
    assert makespan_bounds(late, plans, Done(25))["bound_work_s"] < 100.0


def test_a_workload_too_large_to_keep_has_no_bound(tmp_path, monkeypatch):
    assert MAX_TURNS >= 1_000_000
    monkeypatch.setattr("sim.backend.bounds.work.MAX_TURNS", 3)
    figures = figures_of(tmp_path, equal_trajectories(4))
    assert isnan(figures["makespan_bound_s"])
    assert isnan(figures["bound_gap"])
