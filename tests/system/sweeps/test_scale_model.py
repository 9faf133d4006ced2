"""A scale model against the simulation of every replica."""

import pytest

import sim
from libra.core.errors import UserError
from sim.runner.measuring import Measurement
from sim.searches import racing
from sim.searches.halving import Standings

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

JOB = {
    "hardware_config": "H200",
    "model_arch_config": "Qwen3-1.7B",
    "cluster": {"num_nodes": 2, "gpus_per_node": 8},
    "workload": {"kind": "preset", "preset": "dapo_math", "length_scale": 0.1},
    "total_steps": 3,
    "batch_size": 512,
    "n_samples": 4,
    "max_head_offpolicyness": 1,
    "train_gpus": 8,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 8}]},
}
COLOCATED = {
    "colocate": True,
    "train_gpus": 16,
    "max_head_offpolicyness": 0,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 8}]},
}
STREAMING = COLOCATED | {
    "stream_training": True,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 16}]},
}
SLOTS = {"workload": {"kind": "preset", "preset": "search_r1", "length_scale": 0.1, "slots": {"calls": 48}}}


def summaries(job):
    return [sim.run(job, set={"sim.scale": scale}, record="summary").summary for scale in (1, 4)]


@pytest.mark.parametrize(
    "changes",
    [{}, COLOCATED, STREAMING, SLOTS],
    ids=["split", "colocated", "streaming", "slots"],
)
def test_a_quarter_of_the_replicas_gives_the_job_s_times_and_throughput(changes):
    whole, model = summaries(JOB | changes)
    assert model["num_trained"] == whole["num_trained"] / 4
    for name in ("trained_tokens_per_s", "step_s", "job_gpu_hours"):
        assert model[name] == pytest.approx(whole[name], rel=0.1)


@pytest.mark.parametrize(
    "changes",
    [
        {"sim.faults.straggler": {"fraction": 0.5, "slowdown": 2}},
        {"heterogeneous_rollout": {"instances": [{"tp": 1, "count": 6}, {"tp": 2, "count": 1}]}},
        {"max_concurrent_rollouts": 16},
    ],
    ids=["faults", "one replica of a kind", "few in flight"],
)
def test_a_job_that_no_model_represents_is_simulated_whole(changes):
    whole, model = summaries(JOB | {"total_steps": 1} | changes)
    assert (model["makespan_s"], model["num_trained"]) == (whole["makespan_s"], 512)


def test_a_scale_model_says_what_it_is_and_keeps_no_events():
    assert "this is a scale model with 25 %" in str(sim.run(JOB, set={"sim.scale": 4}, record="summary"))
    with pytest.raises(UserError, match=r"sim\.scale: a scale model has no events"):
        sim.run(JOB, set={"sim.scale": 4})


@pytest.mark.usefixtures("unexplained")
def test_a_large_search_confirms_a_clear_gain_on_one_seed_and_all_replicas(tmp_path):
    job = JOB | {"total_steps": 40, "max_concurrent_rollouts": 16, "seed": 0}
    found = sim.search(job, candidates=2, steps=4, choices=False, jobs=1, out=tmp_path / "search")
    winner = found.choices.loc["winner"]
    assert (winner["num_seeds"], winner["is_estimate"]) == (1, True)
    assert winner["low_percent"] > winner["gain_percent"] / 2 > 0
    exact = sim.run(found.directory / "best.yaml", seed=3, estimate=True, record="summary")
    assert exact.summary["trained_tokens_per_s"] == winner["tokens_per_s"]


def measured(rate, share):
    notes = [f"this is a scale model with {share} % of the replicas"]
    return Measurement({"trained_tokens_per_s": rate, "makespan_s": 1.0}, manifest={"notes": notes})


@pytest.mark.parametrize(("inflation", "finalist"), [(0.95, None), (1.05, None), (1.1, "larger model")])
def test_a_finalist_on_another_model_overtakes_if_the_leaders_error_exceeds_its_lead(inflation, finalist):
    standings = Standings(
        {
            "leader": 2 * [measured(100, 25)],
            "same model": 2 * [measured(99, 25)],
            "larger model": 2 * [measured(95, 50)],
            "no finalist": [measured(99, 50)],
        }
    )
    assert racing.overtaking_finalist(standings, inflation) == finalist


@pytest.mark.usefixtures("unexplained")
def test_a_finalist_that_is_faster_on_all_replicas_wins(tmp_path, monkeypatch):
    job, best = JOB | {"total_steps": 2, "max_concurrent_rollouts": 16}, []
    ranked = racing.Race.ranked

    def with_the_slowest_first(self, checked):
        standings = ranked(self, checked)
        best.append(standings.ranking()[0])
        standings.preferred = min(standings.measured, key=standings.score)
        assert standings.score(standings.preferred) < 0.9 * standings.score(best[0])
        return standings

    monkeypatch.setattr(racing.Race, "ranked", with_the_slowest_first)
    monkeypatch.setattr(racing, "overtaking_finalist", lambda *_: best[0])
    found = sim.search(
        job, candidates=3, seeds=2, static=True, choices=False, jobs=1, out=tmp_path / "search"
    )
    assert found.winner == str(best[0])
    exact = [sim.run(found.job, seed=seed, record="summary").summary for seed in found.confirmation["seeds"]]
    mean = sum(each["trained_tokens_per_s"] for each in exact) / 2
    assert found.choices.loc["winner", "tokens_per_s"] == pytest.approx(mean)
