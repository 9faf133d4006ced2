"""Work that is in flight when a run ends shortens its trained samples, but is no bias of its policies."""

import pytest

import sim
from sim.results.staleness import _untrained_share
from tests.system.tiny import write_experiment


@pytest.fixture
def job(tmp_path):
    """One prompt in four is a hundred times as long as the others, so it is overtaken for several steps."""
    rows = "".join(f"{number},100,{2000 if number % 4 == 3 else 20}\n" for number in range(200))
    (tmp_path / "tail.csv").write_text(f"prompt_id,prompt_tokens,output_tokens\n{rows}")
    workload = {"kind": "turns", "path": "tail.csv", "order": "file"}
    return write_experiment(tmp_path, {"workload": workload, "n_samples": 1, "max_concurrent_rollouts": 12})


def test_the_table_of_staleness_has_no_bias_without_drops_and_states_its_steps(job):
    found = sim.sweep_staleness(job, ahead=[0, 2], ages=[None], steps=6, seeds=1)
    on_policy, ahead = (run.summary for run in found.sweep.runs({}))
    assert ahead["trained_length_mean"] < 0.9 * on_policy["trained_length_mean"]
    assert found.frame[["length_bias", "untrained"]].to_numpy().tolist() == [[0, 0], [0, 0]]
    assert "shorter than the baseline's" in found.sweep.differences()[0].data_difference
    assert "6 steps of 4 trajectories; seed 0" in " ".join(str(found).split())


def test_dropped_samples_remain_a_bias(job):
    drops = {"policies.training.on_stale": "drop", "max_batches_ahead": 1, "total_steps": 6}
    run = sim.run(job, set=drops)
    rows = run.trajectories
    trained, dropped = (rows[rows["place"] == place]["group_id"] for place in ("trained", "dropped"))
    assert len(dropped)

    def mean_length(prompts):
        return sum(2000 if number % 4 == 3 else 20 for number in prompts) / len(prompts)

    assert run.summary["length_bias"] == pytest.approx(
        mean_length(trained) / mean_length([*trained, *dropped]) - 1
    )
    assert _untrained_share(rows) == pytest.approx(sum(dropped < len(trained)) / len(trained)) != 0
    assert "6 steps of 4 trajectories; seed 0" in " ".join(str(sim.compare(run, run)).split())
