"""Results tell a run's data sources apart."""

import pytest

from libra.record import frames
from libra.record.summary.text import describe_data
from sim.results.judging import DataDifference
from tests.support.slotted import job, run


@pytest.fixture(scope="module")
def arms(tmp_path_factory):
    """A run that waits for its slow agents, and one that drops them. Both sources have the same lengths."""
    path = tmp_path_factory.mktemp("sources") / "rollouts.csv"
    rows = [
        f"{name},{example},100,{50 + sample},{seconds},{reward}\n"
        for example in range(150)
        for name, seconds, reward in (("math", 1, 1), ("agents", 8 if example % 2 else 1, 0.25))
        for sample in range(4)
    ]
    path.write_text(
        "data_source,example_id,prompt_tokens,output_tokens,tool_latency_s,reward\n" + "".join(rows)
    )
    given = job({}, None, batch=16, steps=30, staleness=1) | {
        "workload": {"kind": "turns", "path": str(path), "order": "file"}
    }
    del given["executor"]
    return run(given), run(given, **{"policies.training.on_stale": "drop"})


def test_each_source_has_its_share_age_drops_length_and_reward(arms):
    for result in arms:
        rows = result.trajectories
        for name, own in rows.groupby("data_source", observed=True):
            trained, num_dropped = own[own["place"] == "trained"], (own["place"] == "dropped").sum()
            tokens = trained["output_tokens"]
            expected = {
                "trained_share": len(trained) / (rows["place"] == "trained").sum(),
                "staleness_mean": (trained["staleness_mean"] * tokens).sum() / tokens.sum(),
                "dropped_share": num_dropped / (num_dropped + len(trained)),
                "trained_length_mean": 51.5,
                "reward_mean": {"math": 1, "agents": 0.25}[name],
            }
            assert result.sources.loc[name, list(expected)].to_dict() == pytest.approx(expected)
        again = frames.summary(result.record)
        assert again["trained_share[agents]"] == result.summary["trained_share[agents]"]


def test_dropping_a_slow_source_counts_as_other_data(arms):
    waits, drops = (each.record.summary for each in arms)
    assert waits["trained_share[agents]"] == pytest.approx(0.5, abs=0.01)
    assert drops["trained_share[agents]"] == pytest.approx(1 / 3, abs=0.03)
    assert "Trained by source: agents 50 % (staleness " in describe_data([waits])
    # Equal discards leave the shares as the only difference.
    difference = DataDifference.of([(waits, drops | {"num_discarded_prompts": 0})])
    assert difference.qualified("better") == "better, other data"
    assert "of them are from agents against 50 %" in str(difference)
    assert not DataDifference.of([(waits, waits)])
