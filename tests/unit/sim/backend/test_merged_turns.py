"""Merged turns keep a trajectory's work, and nearly its run's throughput."""

import numpy as np
import pytest

import sim
from libra.core.errors import UserError
from libra.workloads.preset import preset_names
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from sim.backend.driver import merged
from sim.backend.foresight import EpisodeForesight
from sim.validation.replay import replay

SMALL = {"total_steps": 2, "batch_size": 16, "max_concurrent_rollouts": 16}


@pytest.mark.parametrize("max_turns", [2, 5])
@pytest.mark.parametrize("preset", preset_names())
def test_each_trajectory_keeps_its_tokens_its_last_turn_and_its_time_in_tools(preset, max_turns):
    whole = SyntheticSource(PresetWorkload(preset=preset, num_prompts=16), seed=1, n_samples=2).chunk(0)
    short = merged(whole, max_turns, 10.0)
    for number in range(whole.num_trajectories):
        before, after = (slice(*each.first_turn[number : number + 2]) for each in (whole, short))
        assert after.stop - after.start == min(max_turns, before.stop - before.start)
        assert short.output_tokens[after].sum() == whole.output_tokens[before].sum()
        assert short.prompt_tokens[after][-1] == whole.prompt_tokens[before][-1]
        assert short.tool_latency_s[after].sum() == pytest.approx(
            sum(min(each, 10) for each in whole.tool_latency_s[before])
        )
        contexts = short.prompt_tokens[after] + short.output_tokens[after]
        assert np.all(short.prefix_tokens[after][1:] <= contexts[:-1])
        assert contexts.max() == contexts[-1]


def test_a_merged_run_trains_the_same_tokens_nearly_as_fast_with_far_fewer_turns():
    settings = SMALL | {
        "sim.tool_timeout_s": 20
    }  # Merged calls take longer than this, and must not time out.
    whole, short = (sim.run("coding_agent", set=settings | {"sim.merged_turns": n}).summary for n in (0, 2))
    assert short["trained_output_tokens"] == whole["trained_output_tokens"]
    assert short["trained_tokens_per_s"] == pytest.approx(whole["trained_tokens_per_s"], rel=0.05)
    assert short["num_turns"] < whole["num_turns"] / 5


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"sim.merged_turns": 1}, "must be 0, or at least 2, got 1"),
        ({"sim.merged_turns": -2}, "must be 0, or at least 2, got -2"),
        ({"sim.merged_turns": 2, "sim.faults.slow_tool.fraction": 0.1}, "remove one of them"),
    ],
)
def test_bad_settings_are_rejected(settings, message):
    with pytest.raises(UserError, match=message):
        sim.run("coding_agent", set=settings)


def test_an_oracle_foresees_merged_waits_that_exceed_the_timeout_of_one_call(monkeypatch):
    longest_s, output_tokens = [], EpisodeForesight.output_tokens

    def watching(self, trajectory_id):
        longest_s.append(max(self.tool_latency_s(trajectory_id), default=0))
        return output_tokens(self, trajectory_id)

    monkeypatch.setattr(EpisodeForesight, "output_tokens", watching)
    sim.run("coding_agent", policy="oracle", set=SMALL | {"sim.tool_timeout_s": 5, "sim.merged_turns": 2})
    assert max(longest_s) > 5


def test_a_replay_gives_an_oracle_the_merged_turns_that_its_run_had(tmp_path):
    settings = SMALL | {"sim.tool_timeout_s": 5, "sim.merged_turns": 2}
    run = sim.run("coding_agent", policy="oracle", set=settings, out=tmp_path / "run")
    assert replay(run.directory).difference == ""
