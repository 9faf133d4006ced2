"""Episodes of several training sequences or agents: what the simulated trainer gets, and how long they last."""

import json

import numpy as np
import pandas as pd
import pytest

import sim
from libra.config.document import Document
from libra.core.errors import UserError
from libra.job.planning import workload_sizes
from libra.job.resolve import resolve
from libra.workloads.check import check_trace
from sim.backend.config import SimConfig

pytestmark = pytest.mark.filterwarnings("ignore")
JOB = {
    "name": "sequences",
    "hardware_config": "H200",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "model_arch_config": "Qwen3-8B",
    "total_steps": 1,
    "batch_size": 8,
    "n_samples": 4,
    "max_head_offpolicyness": 0,
    "max_concurrent_rollouts": 8,
    "colocate": False,
    "train_gpus": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 2}]},
}
COMPACTED = [{"prompt_tokens": first + 2500 * turn} for first in (2000, 3000, 3000) for turn in range(6)]
SEQUENCES = [16_000, 17_000, 17_000]


def table(folder, turns, name="turns.csv", count=8):
    rows = [
        {"trajectory_id": each, "prompt_id": each // 4, "turn": number, "output_tokens": 1500} | turn
        for each in range(count)
        for number, turn in enumerate(turns)
    ]
    pd.DataFrame(rows).to_csv(folder / name, index=False)
    return str(folder / name)


def dump(folder, traces):
    path = folder / "rollouts/step_1/train/all/traces.jsonl"
    path.parent.mkdir(parents=True)
    lines = (
        {
            "id": f"e{each}",
            "task": {"key": f"t{each // 4}"},
            "group": {"id": f"g{each // 4}"},
            "traces": traces,
        }
        for each in range(8)
    )
    path.write_text("".join(json.dumps(each) + "\n" for each in lines))
    return str(folder)


def node(parent, role, size):
    sampled = role == "assistant"
    message = {"role": role, "content": "text"}
    return {
        "parent": parent,
        "message": message,
        "sampled": sampled,
        "token_ids": [1] * size,
        "mask": [sampled] * size,
    }


def agent(times, size=400):
    """Return a prime-rl trace with one call for each pair of start and end."""
    nodes = [
        node(each - 1 if each else None, ("user", "assistant")[each % 2], size)
        for each in range(2 * len(times))
    ]
    calls = [
        {"node": 2 * each + 1, "time": {"start": 1e3 + a, "end": 1e3 + b}}
        for each, (a, b) in enumerate(times)
    ]
    return {"nodes": nodes, "calls": calls}


def run(workload, **settings):
    given = workload if isinstance(workload, dict) else {"kind": "turns", "path": str(workload)}
    return sim.run(JOB | {"workload": given | {"tool_latency_s": 0}}, set={"sim.debug": True, **settings})


def trained(result):
    return int(result.train_steps["num_tokens"].sum())


def test_a_compacted_episode_trains_like_its_sequences_as_separate_episodes(tmp_path):
    compacted = run(table(tmp_path, COMPACTED))
    assert trained(compacted) == 8 * sum(SEQUENCES)
    rows = [
        {"prompt_id": each // 12, "prompt_tokens": 100, "output_tokens": SEQUENCES[each % 3] - 100}
        for each in range(24)
    ]
    pd.DataFrame(rows).to_csv(tmp_path / "apart.csv", index=False)
    apart = run(str(tmp_path / "apart.csv"), batch_size=24, n_samples=12)
    step_s = [
        (each.train_steps["finished_s"] - each.train_steps["started_s"]).sum() for each in (compacted, apart)
    ]
    assert step_s[0] == pytest.approx(step_s[1], rel=1e-3)


@pytest.mark.parametrize(
    ("turns", "limits", "tokens"),
    [
        ([{"prompt_tokens": each} for each in (100, 200, 300)], {}, 1600 + 1700 + 1800),  # dropped thinking
        ([{"prompt_tokens": each} for each in (100, 1598)], {}, 3098),  # a rounded estimate
        ([{"prompt_tokens": 100}, {"prompt_tokens": 2000, "shared_tokens": 50}], {}, 1600 + 3500),
        ([{"prompt_tokens": each, "forked_tokens": 0} for each in (100, 200)], {}, 1700),
        (
            [{"prompt_tokens": n, "agent": who} for n, who in ((100, "a"), (2000, "b"), (1700, "a"))],
            {},
            3500 + 3200,
        ),
        (COMPACTED, {"max_new_tokens": 7 * 1500}, 16_000 + 4500),
        (COMPACTED, {"max_new_tokens": 1500}, 3500),
    ],
)
def test_the_trainer_and_the_planner_count_every_sequence(tmp_path, turns, limits, tokens):
    workload = {"kind": "turns", "path": table(tmp_path, turns), "tool_latency_s": 0, **limits}
    assert trained(run(workload)) == 8 * tokens
    job = resolve(Document(JOB | {"workload": workload}), {"sim": SimConfig})
    assert workload_sizes(job).trained_tokens.tolist() == [tokens] * 8


def test_an_agent_that_resumes_after_a_sub_agent_finds_its_context_in_the_cache(tmp_path):
    turns = [{"prompt_tokens": n, "agent": who} for n, who in ((1000, "main"), (300, "sub"), (2600, "main"))]
    played = run(table(tmp_path, turns)).turns
    assert played[played["turn"] == 2]["cached_tokens"].min() > 2400


def test_every_branch_of_a_prime_rl_trace_is_trained(tmp_path):
    nodes = [node(None, "user", 200)]
    for _ in range(3):
        nodes.append(node(0, "user", 100))
        for role, size in [("assistant", 400), ("user", 500)] * 3 + [("assistant", 400)]:
            nodes.append(node(len(nodes) - 1, role, size))
    assert trained(run(dump(tmp_path, [{"nodes": nodes}]))) == 8 * 3 * 3400
    assert "8 rollouts have 3, so the trainer gets 3.00 times" in "".join(check_trace(tmp_path).overview)


@pytest.mark.parametrize(
    "others",
    [
        [[(0, 5), (25, 30), (50, 55)]] * 3,
        [[(1 + 4 * each, 3 + 4 * each) for each in range(3)], [(2, 27), (27, 52)]],
    ],
    ids=["together", "staggered"],
)
def test_agents_that_ran_at_the_same_time_are_played_so(tmp_path, others):
    main = agent([(0, 5), (25, 30), (50, 55)], size=2000)
    alone = run(dump(tmp_path / "one", [main]))
    together = run(dump(tmp_path / "all", [main, *(agent(each, size=2000) for each in others)]))
    assert together.trajectories["life_s"].mean() < 1.25 * alone.trajectories["life_s"].mean()
    assert trained(together) == 8 * 4000 * (3 + sum(map(len, others)))


def test_agents_that_took_turns_are_played_in_turn(tmp_path):
    first, second = agent([(0, 5), (5, 10)], size=4000), agent([(10, 15), (15, 20)], size=4000)
    lives = [run(dump(tmp_path / str(n), [first, second][:n])).trajectories["life_s"].mean() for n in (1, 2)]
    assert lives[1] == pytest.approx(2 * lives[0], rel=0.05)


@pytest.mark.parametrize(
    "settings",
    [
        {"policies.training.on_stale": "drop"},
        {"colocate": True, "train_gpus": 8, "heterogeneous_rollout.instances": [{"tp": 2, "count": 4}]},
        {"heterogeneous_rollout.scheduling": {"scheduler_type": "round_robin", "sticky": False}},
        {
            "heterogeneous_rollout.scheduling": {
                "scheduler_type": "libra.methods.seer:Seer",
                "chunk_tokens": 200,
            }
        },
        {"sim.faults.replica_loss.mean_time_between_losses_s": 40, "policies.recovery.max_restarts": 99},
    ],
)
def test_overlapping_calls_lose_no_token_when_turns_are_aborted_or_moved(tmp_path, settings):
    rng, rows = np.random.default_rng(0), []
    for each in range(64):
        calls = [(who, call) for who in "abc" for call in range(3)]
        for turn, (who, call) in enumerate(calls):
            start = 6 * call + rng.uniform(0, 2)
            row = {"trajectory_id": each, "prompt_id": each // 4, "turn": turn, "agent": who}
            tokens = {"prompt_tokens": 100 + 2000 * call, "output_tokens": 100 + 100 * (each % 16)}
            rows.append(row | tokens | {"call_start_s": start, "call_end_s": start + rng.uniform(0.5, 4)})
    pd.DataFrame(rows).to_csv(tmp_path / "turns.csv", index=False)
    asynchronous = {"total_steps": 4, "max_head_offpolicyness": 1, "max_concurrent_rollouts": 16}
    done = run(str(tmp_path / "turns.csv"), **asynchronous, **settings).trajectories.query(
        "place == 'trained'"
    )
    assert len(done) > 24
    assert (done["output_tokens"] == 900 + 900 * (done["source_id"].astype(int) % 16)).all()


def test_a_call_that_ends_before_it_starts_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"line 2, column call_end_s: 1.0 is before the call's start"):
        run(table(tmp_path, [{"prompt_tokens": 9, "call_start_s": 2, "call_end_s": 1}]))
