"""A result says what differs between its arms, is about the user's own arm, and has their settings as numbers."""

import re
import warnings
from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest

import sim
from libra.api import UserError
from sim.cli.main import main
from sim.results.data.job_differences import job_difference
from sim.results.explaining.explanation import featured
from sim.results.explaining.sweep import better_layout
from tests.support.study import JOB, SMALL, TailAwareRouter

VALUES = (1536, 3072, 12288)
ARMS = [(TailAwareRouter, {"long_threshold_tokens": tokens}) for tokens in VALUES]


def flat(text):
    return " ".join(str(text).split())


def shown_in(page):
    text = re.sub(r'data:image[^"]*', "", page.read_text())
    return re.sub(r"<(details|style)\b.*?</\1>", "", text, flags=re.S)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    return sim.sweep(JOB, ["least_connections", "pace", *ARMS], seeds=3, out=tmp_path_factory.mktemp("sweep"))


def test_a_switch_that_only_one_arm_has_is_named_and_not_credited_to_its_policies(sweep, capsys):
    assert "AccumulateGradients" in set(sweep.run("pace").decisions["action"])
    line = (
        "pace differs from least_connections in the router, the admission policy, the training policy, "
        "stream_training (true against false) and start_ahead.enabled (true against false)"
    )
    reservation = (
        "also differ in stream_training and start_ahead.enabled, so this is no comparison of policies"
    )
    assert main(["report", str(sweep.directory), "--point", "pace"]) == 0
    page, details = shown_in(sweep.directory / "report.html"), flat(capsys.readouterr().out)
    assert line in flat(sweep)
    assert line in page
    assert reservation in page
    assert reservation in details
    assert "bottleneck of pace" in details
    assert "long_threshold_tokens=12288 differ from least_connections only in the router" in flat(sweep)


def test_explanations_prefer_the_users_arm_to_a_larger_win(sweep):
    assert sweep.comparison().set_index("policy")["difference [%]"].idxmax() == "pace"
    assert str(sweep).split("\n\n")[-1].startswith("TailAwareRouter")
    assert "TailAwareRouter" in sweep.plot_steps().axes[1].get_title("left")
    with pytest.raises(UserError, match="it is the baseline"):
        sweep.details("least_connections")


def test_every_printed_row_shows_its_value(sweep):
    table = str(sweep).splitlines()[3:8]
    assert [line.split()[1] for line in table[2:]] == [f"long_threshold_tokens={each}" for each in VALUES]


def test_a_policys_settings_are_numeric_columns_and_no_metrics(sweep):
    assert sweep.settings == ["long_threshold_tokens", "weight"]
    assert not set(sweep.settings) & set(sweep.metrics)
    column = sweep.frame.groupby("policy", sort=False)["long_threshold_tokens"].mean()
    assert column.fillna(0).tolist() == [0, 0, *VALUES]


def test_a_curve_has_the_means_and_intervals_of_the_tables(sweep):
    means = sweep.frame.groupby("long_threshold_tokens")["trained_tokens_per_s"].mean()
    ax = sweep.plot_curve("long_threshold_tokens").axes[0]
    assert ax.lines[0].get_xdata().tolist() == list(VALUES)
    assert ax.lines[0].get_ydata() == pytest.approx(means.to_numpy())

    figure, own = sweep.plot_curve("long_threshold_tokens", paired=True), sweep.comparison().iloc[1:]
    bars = [segment[:, 1].tolist() for segment in figure.axes[0].collections[0].get_segments()]
    assert bars == own[["low [%]", "high [%]"]].to_numpy().tolist()
    assert [text.get_text() for text in figure.legends[0].texts] == [
        "TailAwareRouter",
        "least_connections",
        "pace",
    ]
    with pytest.raises(UserError, match="known: long_threshold_tokens, weight"):
        sweep.plot_curve("threshold")


def test_an_axis_of_numbers_gives_a_curve_for_each_policy_and_keeps_its_column_of_names():
    axes = {"sweep.axes": {"max_head_offpolicyness": [0, 2]}}
    grid = sim.sweep(JOB, ["least_connections", "round_robin"], seeds=1, set=axes, record="summary")
    assert grid.frame["max_head_offpolicyness"].tolist() == ["0", "2", "0", "2"]
    assert grid.frame["max_head_offpolicyness_value"].tolist() == [0, 2, 0, 2]
    figure = grid.plot_curve("max_head_offpolicyness")
    assert [text.get_text() for text in figure.legends[0].texts] == ["least_connections", "round_robin"]
    assert [line.get_xdata().tolist() for line in figure.axes[0].lines] == [[0, 2], [0, 2]]


def test_two_runs_are_compared_with_what_differs_between_them(sweep):
    text = flat(sim.compare({"old": sweep.run(ARMS[0]), "new": sweep.run(ARMS[1])}))
    assert "the job of new differs from that of old only in the router's long_threshold_tokens" in text


def test_a_placement_is_one_difference_and_the_seed_is_none(sweep):
    config = sweep.run().record.config
    rollout = config["heterogeneous_rollout"] | {"instances": [{"tp": 4, "count": 2}]}
    other = config | {"seed": 7, "heterogeneous_rollout": rollout}
    found = str(job_difference(config, other))
    assert found == "only in the placement (2 x TP 4, colocated against 4 x TP 2, colocated)"


def test_how_the_first_plan_is_stored_is_no_difference_and_an_empty_value_shows(sweep):
    config = sweep.run().record.config
    planner = config["global_resource_planner"] | {"initial_allocation_strategy": "another"}
    assert not job_difference(config, config | {"global_resource_planner": planner})
    found = job_difference(config | {"note": ""}, config | {"note": "mine"})
    assert found.settings == ('note (mine against "")',)


def test_a_gain_on_a_poor_layout_is_said_not_to_last_with_the_figure_that_the_better_layout_gives():
    poor = JOB | {"heterogeneous_rollout": {"instances": [{"tp": 1, "count": 8}]}}
    poor |= {"batch_size": 128, "max_concurrent_rollouts": 128, "sweep": {"cost_range": "never"}}
    found = sim.sweep(poor, ["least_connections", "pace"], seeds=3, record="summary")
    assert found.differences()[0].verdict == "better"
    said = re.search(r"may not last .*: (\d) x TP (\d), colocated gives the baseline (\d+) %", flat(found))
    count, tp, percent = map(int, said.groups())
    better = {"heterogeneous_rollout.instances": [{"tp": tp, "count": count}]}
    there = sim.sweep(poor, ["least_connections"], seeds=1, set=better, record="summary")
    rates = [each.run().summary["trained_tokens_per_s"] for each in (found, there)]
    assert 100 * (rates[1] / rates[0] - 1) == pytest.approx(percent, abs=5)
    assert better_layout(there.run().record) is None


def test_a_search_is_an_experiment_whose_winner_is_the_baseline(tmp_path):
    found = sim.search(JOB, candidates=1, steps=1, seeds=1, choices=False, out=tmp_path / "search")
    assert "it differs from the experiment as given" in flat(found.details())
    on_winner = sim.sweep(found, [TailAwareRouter], seeds=1, record="summary")
    assert on_winner.file.axes == {"policy": ["winner", "TailAwareRouter"]}
    assert on_winner.run("winner").summary.equals(sim.run(found, record="summary").summary)
    assert "TailAwareRouter differs from winner only in the router" in flat(on_winner)


def test_a_printed_run_states_its_job_and_a_few_figures():
    rows = [
        {"step": n // 56, "prompt_id": n // 8, "prompt_tokens": 50, "output_tokens": 20 + n}
        for n in range(112)
    ]
    job = {key: JOB[key] for key in ("hardware_config", "cluster", "model_arch_config")}
    text = str(sim.run(job | {"workload": pd.DataFrame(rows)}))
    assert text.startswith("2 train steps take")
    assert "job: batch 56*" in text
    assert "trained_tokens_per_s" in text
    assert len(text.splitlines()) < 25


def test_the_oracle_draws_no_warning_and_is_stated_as_simulated_only():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run = sim.run("reasoning", "oracle", set=SMALL, record="summary")
    assert [each for each in caught if "oracle" in str(each.message)] == []
    assert "simulated only: a policy that knows the future" in run.job_summary


def test_an_idle_kv_aware_policy_does_not_claim_that_the_contexts_fitted():
    (line,) = [each for each in sim.run(JOB, admission="kv_aware").warnings if "kv_aware" in each]
    assert line == "kv_aware never acted, because it paused no trajectory, which it can do only between turns"


@pytest.mark.parametrize("arguments", [["run", "zzzz"], ["run", "reasoning", "--set", "zzzz=1"]])
def test_an_unknown_name_gets_the_nearest_three(arguments, capsys):
    assert main(arguments) == 2
    assert re.search(r"the nearest of \d+ are \S+, \S+ and \S+$", capsys.readouterr().err.strip())


def test_the_list_of_experiments_begins_with_a_newcomers_and_describes_them(capsys):
    assert main(["list", "experiments", "--all"]) == 0
    first = [line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines()[:3]]
    assert [name for name, _ in first] == ["tutorial", "coding_agent", "reasoning"]


@pytest.mark.parametrize(("metric", "best"), [("trained_tokens_per_s", -1.0), ("step_s", -3.0)])
def test_the_verdict_is_on_the_best_own_arm_even_if_all_lose(sweep, metric, best):
    row = replace(sweep.differences()[0], metric=metric, verdict="undecided", is_preferred=True)
    rows = [replace(row, relative_percent=each) for each in (-2.0, -3.0, -1.0)]
    assert featured(SimpleNamespace(differences=lambda: rows)).relative_percent == best
