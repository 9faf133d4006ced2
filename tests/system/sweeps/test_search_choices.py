"""One search lays out the choices, credits each change, and wins by nothing but speed."""

import json
import re
from html import unescape
from math import prod

import pytest

import sim
from libra.core.errors import UserError
from sim.searches import progress
from sim.searches.choices import Chooser
from sim.searches.confirming import Confirmed
from sim.searches.files import _write_with_backup
from sim.searches.space import Space
from sim.searches.text import best_choices, closing_lines
from tests.support.full_size import for_simulator
from tests.system.sweeps.test_search import SMALL
from tests.system.tiny import write_experiment

QUICK = {"candidates": 3, "seeds": 2, "static": True, "jobs": 1}
TWO_GPUS = {
    "model_arch_config": "Qwen3-0.6B",
    "cluster.gpus_per_node": 2,
    "train_gpus": 1,
    "heterogeneous_rollout.instances": [{"tp": 1, "count": 1}],
}
"""A cluster that leaves a search only one smaller size to try."""


def slow_tools(folder, **changes):
    """Return a job whose trajectories mostly wait for a tool, one in eight of them for long."""
    lines = ["trajectory_id,prompt_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s"]
    for number in range(64):
        wait_s = 60 if number % 8 == 3 else 4 + number % 5
        lines += [
            f"{number},{number // 2},0,300,{20 + number},shell,{wait_s}",
            f"{number},{number // 2},1,500,30,,0",
        ]
    (folder / "agent.csv").write_text("\n".join(lines) + "\n")
    workload = {"kind": "turns", "path": "agent.csv", "num_epochs": 9, "order": "sample"}
    sizes = {"batch_size": 8, "n_samples": 2, "total_steps": 8, "max_concurrent_rollouts": 8}
    return write_experiment(folder, SMALL | sizes | {"workload": workload} | changes)


@pytest.fixture(scope="module")
def bars():
    """The progress bar after each trial of `found`."""
    return []


@pytest.fixture(scope="module")
def found(tmp_path_factory, bars):
    folder, count = tmp_path_factory.mktemp("choices"), progress.Progress.on_trial

    def on_trial(self, trial, error):
        count(self, trial, error)
        bars.append(str(self._bar))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sim.results.progress.is_watched", lambda: True)
        patch.setattr(progress.Progress, "on_trial", on_trial)
        savings = {"optimizer": {"optimizer_cpu_offload": True}, "logits_chunk_tokens": 4096}
        return sim.search(slow_tools(folder, trainer=savings), out=folder / "out", **QUICK)


def text_of(page):
    return unescape(re.sub(r"<(svg|style).*?</\1>|<[^>]+>", " ", page, flags=re.S))


def test_work_ahead_and_fewer_gpus_stand_beside_a_winner_that_keeps_the_jobs_limits(found):
    rows = found.choices
    assert list(rows.index[:2]) == ["as given", "winner"]
    assert rows.loc["winner", ["num_gpus", "staleness_max"]].tolist() == [8, 0]
    assert rows.loc[["1 batch ahead", "2 batches ahead"], "staleness_max"].tolist() == [1, 2]
    assert rows.loc["2 batches ahead", "gain_percent"] > rows.loc["1 batch ahead", "gain_percent"] > 30
    for parent, name in (("winner", "fewer GPUs"), ("2 batches ahead", "2 batches ahead, fewer GPUs")):
        assert rows.loc[name, "num_gpus"] < 8
        assert rows.loc[name, "tokens_per_s"] >= 0.9 * rows.loc[parent, "tokens_per_s"]
    assert rows.loc["fewer GPUs", "num_gpus"] == 1, "fewer than the given trainer alone has"
    assert (rows["gpu_hours"] == rows["hours"] * rows["num_gpus"]).all()
    assert "mostly shell; halving that time would give at most" in " ".join(found.details().split())
    assert rows.loc[["winner", "1 batch ahead"], "live_sandboxes"].tolist() == [8, 16]


def test_a_short_jobs_choices_are_ranked_with_its_end(found):
    configs = [json.loads(each.read_text())["config"] for each in found.directory.rglob("manifest.json")]
    assert {each["total_steps"] for each in configs if each["max_head_offpolicyness"] == 2} == {8}


def test_each_choices_file_runs_with_its_figures(found):
    for row in found.choices.iloc[1:].itertuples():
        runs = [sim.run(row.file, seed=seed, record="summary") for seed in found.confirmation["seeds"]]
        assert sum(run.summary["trained_tokens_per_s"] for run in runs) / 2 == pytest.approx(row.tokens_per_s)
        assert for_simulator(row.file).experiment.cluster.num_gpus == row.num_gpus


def test_choices_on_fewer_seeds_than_the_winner_are_chosen_and_shown_on_equal_terms(tmp_path, monkeypatch):
    parents, choices = [], Chooser.choices

    def recording(self, winner, standings):
        parents.append(winner.confirmed)
        return choices(self, winner, standings)

    monkeypatch.setattr("sim.searches.confirming._is_clear", lambda _: False)
    monkeypatch.setattr(Chooser, "choices", recording)
    job = slow_tools(tmp_path, total_steps=2, **TWO_GPUS)
    rows = sim.search(job, out=tmp_path / "out", candidates=1, static=True, jobs=1).choices
    given, ahead = rows.loc["as given"], rows.loc["1 batch ahead"]
    assert (given.num_seeds, ahead.num_seeds, len(parents[0].trials)) == (5, 3, 3)
    assert ahead.tokens_per_s / given.tokens_per_s == pytest.approx(1 + ahead.gain_percent / 100)
    own, theirs = (
        sum(sim.run(each, seed=trial.seed).summary["job_hours"] for trial in parents[0].trials)
        for each in (ahead.file, job)
    )
    assert ahead.hours / given.hours == pytest.approx(own / theirs)


def test_the_reports_first_screen_has_the_job_the_choices_and_the_command(found):
    first, _ = text_of((found.directory / "report.html").read_text()).split("Job files")
    wanted = ["Qwen3-8B", "8 x H100", "8 steps of 8", "seeds 3 to 4", "hours", "verdict"]
    wanted += ["4 x TP 1 and 4 training GPUs, 8 in flight (as given)"]
    wanted += [
        'The fastest choice is "2 batches ahead',
        'The cheapest choice is "2 batches ahead, fewer GPUs", on 2 GPUs,',
    ]
    assert [each for each in (*wanted, f"libra run {found.job}") if each not in first] == []
    assert len(found.plot_choices().axes[0].patches) == len(found.choices)


def test_a_gain_whose_interval_includes_zero_is_marked(found):
    rows = [dict(row, verdict="better") for row in found.confirmation["choices"]]
    clear = found.confirmation | {"choices": rows}
    assert "~" not in "".join(closing_lines(clear, found.directory))
    assert "noise" not in best_choices(rows)

    fastest = max(rows, key=lambda row: row["tokens_per_s"])
    fastest["verdict"] = "undecided"
    marked, legend = [line for line in closing_lines(clear, found.directory) if "~" in line]
    assert fastest["file"] in marked
    assert f"~{fastest['gain_percent']:+.0f} %" in marked
    assert "noise" in legend
    assert "noise" in best_choices(rows)


@pytest.mark.parametrize(
    ("edit", "again", "is_kept"),
    [("", "b: 2\na: 1\n", False), ("", "a: 1\nb: 3\n", True), ("# mine\n", "b: 2\na: 1\n", True)],
)
def test_an_earlier_file_is_kept_only_if_it_was_edited_or_has_other_settings(tmp_path, edit, again, is_kept):
    best = tmp_path / "best.yaml"
    _write_with_backup(best, "a: 1\nb: 2\n")
    best.write_text(best.read_text() + edit)
    _write_with_backup(best, again)
    assert best.read_text() == again
    assert (tmp_path / "best.1.yaml").exists() == is_kept


def test_the_bar_names_the_round_and_the_leader(found, bars):
    last_round = next(line for line in bars if line.startswith("round 3 of 3"))
    assert any(f"leader: {setup}" in last_round for setup in found.ranking.index)
    assert any(line.startswith("searching the choices") for line in bars)


def test_the_folder_of_an_earlier_release_opens_without_choices(found, tmp_path):
    content = json.loads((found.directory / "search.json").read_text())
    for key in ("choices", "choice_notes", "changes", "sample", "launch"):
        del content["confirmation"][key]
    sentence = content["confirmation"]["verdict"] = content["confirmation"].pop("comparison")
    (tmp_path / "search.json").write_text(json.dumps(content))
    earlier = type(found)(tmp_path)
    assert earlier.choices.empty
    assert found.winner in str(earlier)
    assert " ".join(sentence.split()) in " ".join(str(earlier).split())
    assert found.winner in earlier.report().read_text()
    with pytest.raises(UserError, match="stored no choices; search again"):
        earlier.plot_choices()


def test_slots_that_bind_get_a_choice_with_enough_of_them(tmp_path):
    played = {"kind": "turns", "path": "agent.csv", "order": "sample"}
    tasks = {"kind": "arithmetic", "sandbox": {"max_concurrent": 1}}
    workload = {"kind": "environment", "environment": tasks, "simulated": played}
    job = slow_tools(tmp_path, total_steps=2, workload=workload, cost=None, **TWO_GPUS)
    rows = sim.search(job, out=tmp_path / "out", **QUICK | {"candidates": 1, "seeds": 1}).choices
    assert rows.loc["more slots", "tokens_per_s"] > 1.2 * rows.loc["winner", "tokens_per_s"]
    assert for_simulator(rows.loc["more slots", "file"]).experiment.workload.slots.calls > 1


def test_no_default_throttles_the_baseline(tmp_path):
    job = slow_tools(tmp_path, batch_size=128, total_steps=1)
    job.write_text(job.read_text().replace("max_concurrent_rollouts: 8\n", ""))
    preset = {"kind": "preset", "preset": "dapo_math", "length_scale": 0.02, "max_context_tokens": 8192}
    options = QUICK | {"seeds": 1, "choices": False}
    found = sim.search(job, set={"workload": preset}, out=tmp_path / "out", **options)
    assert not any("in flight" in each for each in found.changes["change"])
    winner = found.choices.loc["winner", "gain_percent"]
    assert prod(1 + found.changes["gain_percent"] / 100) == pytest.approx(1 + winner / 100)
    assert list(found.choices.index) == ["as given", "winner"]
    assert "held the baseline back" not in found.details()


LONG = {
    "model_arch_config": "Qwen3-30B-A3B",
    "cluster.num_nodes": 4,
    "colocate": True,
    "train_gpus": 32,
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 16}], "max_model_len": 75_776},
}
"""An engine of TP 1 holds this context alone, but not beside the trainer."""


def test_no_setup_has_an_engine_that_cannot_hold_the_longest_context(tmp_path):
    space = Space(for_simulator(write_experiment(tmp_path, SMALL | LONG)).document, keep=["colocate"])
    setups = [space.setup(plan, colocated=True) for plan in space.colocations]
    assert {each.rollout_tp[0]: space.allows(each) for each in setups}.items() >= {1: False, 2: True}.items()


def test_if_none_can_the_search_says_so_first_and_writes_nothing(tmp_path, refused):
    job = write_experiment(tmp_path, SMALL | LONG | {"global_resource_planner.allowed_rollout_tp": [1]})
    said = refused("search", job, "--keep", "colocate")
    assert said.startswith("no setup can hold the job's longest context: ")
    assert "75,776, but the cache of a replica of TP 1 holds" in said


def test_a_smaller_cluster_that_a_rough_run_rules_out_is_neither_ranked_nor_simulated_exactly(tmp_path):
    job = {
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-0.6B",
        "cluster": {"num_nodes": 1, "gpus_per_node": 2},
        "workload": {"kind": "preset", "preset": "tau_dialogue", "length_scale": 0.2},
        "batch_size": 8,
        "n_samples": 4,
        "total_steps": 2,
    }
    rate = Confirmed.rate.fget

    def runs_on_one_gpu(name, rough_factor):
        def scaled(self):
            is_smaller = self.source.given.experiment.cluster.num_gpus == 1
            return rate(self) * (rough_factor if is_smaller and self.source.is_rough else 1)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Confirmed, "rate", property(scaled))
            patch.setattr("sim.searches.choices._AHEAD", {})
            patch.setattr("sim.searches.choices._PROMISING_SHARE", 0.2)
            sim.search(job, out=tmp_path / name, candidates=2, seeds=1, static=True, jobs=1)
        configs = [
            json.loads(each.read_text())["config"] for each in (tmp_path / name).rglob("manifest.json")
        ]
        smaller = [each for each in configs if each["cluster"]["gpus_per_node"] == 1]
        return {(each["seed"], each["sim"]["merged_turns"]) for each in smaller}

    assert runs_on_one_gpu("slow", 0.1) == {(0, 2), (3, 2)}
    assert runs_on_one_gpu("promising", 1.0) == {(0, 2), (1, 2), (3, 2), (3, 0)}
