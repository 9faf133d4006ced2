"""From a user's own rollouts to a run, a sweep and a search."""

import json
import random
import re
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import pandas as pd
import pytest

import sim
from libra.api import Admission, AdmissionConfig
from libra.config.document import load_document
from libra.workloads.check import drain
from libra.workloads.opening import open_workload
from libra.workloads.parquet import RunWorkload, write_chunks
from libra.workloads.synthetic import PresetWorkload
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from sim.cli.main import main

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

JOB = {
    "name": "mine",
    "hardware_config": "H100",
    "model_arch_config": "Qwen3-0.6B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 4},
    "train_gpus": 2,
    "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 2}]},
    "trainer": {"logits_chunk_tokens": 4096},
    "batch_size": 16,
    "n_samples": 4,
    "total_steps": 2,
    "max_head_offpolicyness": 0,
}


@pytest.fixture
def table(tmp_path, monkeypatch):
    """Four steps of four prompts with four rollouts each, also saved as rollouts.csv in the current folder."""
    monkeypatch.chdir(tmp_path)
    lengths = random.Random(0).sample(range(20, 900), 64)
    rows = [(i // 16, f"q{i // 4}", 50 + i // 4, length) for i, length in enumerate(lengths)]
    frame = pd.DataFrame(rows, columns=["step", "prompt_id", "prompt_tokens", "output_tokens"])
    frame.to_csv("rollouts.csv", index=False)
    return frame


def notes_of(run):
    return " ".join(run.record.manifest.get("notes", []))


def test_a_dataframe_is_played_like_its_file(table):
    workloads = ("rollouts.csv", table, {"path": table}, {"kind": "turns", "path": table})
    for run in (sim.run(JOB | {"workload": each}, set={"workload.order": "file"}) for each in workloads):
        played = run.trajectories.sort_values("trajectory_id").output_tokens
        assert played[:32].tolist() == table.output_tokens[:32].tolist()
        assert "groups: 16 of 4 rollouts, 64 in all" in notes_of(run)


def test_a_folder_of_steps_is_named_without_a_slash(table):
    Path("steps").mkdir()
    for step, rows in table.groupby("step"):
        rows.to_csv(f"steps/{step}.csv", index=False)
    summaries = [sim.check(JOB | {"workload": each}).job_summary for each in ("steps", "rollouts.csv")]
    assert summaries[0] == summaries[1]


@pytest.mark.parametrize("cell", ["", "NaN", "n/a", "#DIV/0!"])
@pytest.mark.parametrize("number", ["{}", "{}.0"])
def test_one_step_that_is_not_a_number_is_named(table, number, cell):
    table["step"] = table.step.map(number.format)
    table.loc[5, "step"] = cell
    table.to_csv("rollouts.csv", index=False)
    notes = notes_of(sim.run(JOB | {"workload": "rollouts.csv"}))
    assert f"line 7, column step: {cell!r} is not a number like the other steps" in notes


@pytest.mark.parametrize("label", ["{}", "step_{}", ""])
def test_steps_of_one_kind_get_no_note(table, label):
    table["step"] = table.step.map(label.format)
    table.to_csv("rollouts.csv", index=False)
    assert "column step" not in notes_of(sim.run(JOB | {"workload": "rollouts.csv"}))


@dataclass(frozen=True)
class Config(AdmissionConfig):
    pass


class HardOnes(Admission):
    prompt_columns = ("is_hard",)

    def __init__(self, config: Config, rng):
        super().__init__(config, rng)

    def on_event(self, now, event, view):
        for group in view.groups.values():
            print(group.prompt_id, group.columns["is_hard"] is True, group.columns["is_hard"] is False)
        return super().on_event(now, event, view)


def test_a_policy_gets_a_boolean_column_as_booleans(table, capsys):
    run = sim.run(JOB | {"workload": table[:16].assign(is_hard=table.prompt_id == "q0")}, admission=HardOnes)
    seen = set(capsys.readouterr().out.splitlines())
    # The table is drawn again, and each draw has new prompt ids.
    assert len(seen) > 4
    assert seen == {f"{number} {number % 4 == 0} {number % 4 > 0}" for number in range(len(seen))}
    assert "columns ignored" not in notes_of(run)


def test_a_record_without_its_stragglers_says_that_its_tail_is_missing(table):
    spare = {"kind": "over_provision", "surplus": "drop", "over_provision_factor": 1.5}
    for name, admission in (("cut", spare), ("whole", None)):
        sim.run(JOB | {"workload": "rollouts.csv"}, admission=admission, out=name)
        again = sim.run(JOB | {"workload": {"kind": "run", "path": name}})
        assert ("surplus" in notes_of(again)) == ("the tail is missing" in notes_of(again)) == (name == "cut")


ROUTERS = ["least_connections", "round_robin"]
OF_TABLE = JOB | {"workload": {"kind": "turns", "path": "rollouts.csv"}}


def draws(sweep, policy):
    """The lengths that each seed played, in their order."""
    runs = [sweep.run({"policy": policy}, seed=seed) for seed in range(2)]
    return [run.trajectories.sort_values("trajectory_id").output_tokens[:32].tolist() for run in runs]


def test_each_seed_draws_its_own_groups_and_all_arms_share_them(table):
    sweep = sim.sweep(OF_TABLE, ROUTERS, seeds=2)
    first, second = draws(sweep, ROUTERS[0])
    assert set(first) != set(second)
    assert draws(sweep, ROUTERS[1]) == [first, second]
    prompts = table.set_index("output_tokens").prompt_id[first].to_numpy().reshape(8, 4)
    assert len(set(first)) == 32
    assert (prompts == prompts[:, :1]).all()


@pytest.mark.parametrize("is_record", [True, False])
def test_each_seed_samples_an_earlier_run(table, tmp_path, is_record):
    if is_record:
        sim.run(OF_TABLE, set={"total_steps": 4}, out="earlier")
    else:
        source = TurnTableSource(
            TurnTableWorkload(path="rollouts.csv"), seed=0, n_samples=4, base_dir=tmp_path
        )
        write_chunks(drain(source), tmp_path / "earlier")
    job = JOB | {"workload": {"kind": "run", "path": "earlier"}}
    sweep = sim.sweep(job, ROUTERS, seeds=2)
    first, second = draws(sweep, ROUTERS[0])
    assert set(first) != set(second)
    assert draws(sweep, ROUTERS[1]) == [first, second]
    prompts = table.set_index("output_tokens").prompt_id[first].to_numpy().reshape(8, 4)
    assert len(set(first)) == 32
    assert (prompts == prompts[:, :1]).all()
    in_order = sim.sweep(job, ROUTERS[:1], seeds=2, set={"workload.order": "file"})
    assert draws(in_order, ROUTERS[0]) == [table.output_tokens[:32].tolist()] * 2


def test_a_sampled_run_keeps_its_turns_and_what_they_share(tmp_path):
    config = PresetWorkload(preset="tau_dialogue", num_prompts=150)
    chunks = drain(open_workload(config, seed=0, n_samples=2, base_dir=tmp_path))
    shared = [replace(each, prefix=tuple(((10**6, 1), *own) for own in each.prefix)) for each in chunks]
    write_chunks(shared, tmp_path / "run")
    config = RunWorkload(path="run", order="sample")
    sampled = drain(open_workload(config, seed=0, n_samples=2, base_dir=tmp_path))

    def episodes(chunks):
        return [
            (prompt, chunk.output_tokens[start:stop].tolist(), [tokens for _, tokens in prefix])
            for chunk in chunks
            for prompt, prefix, (start, stop) in zip(
                chunk.prompt_id.tolist(), chunk.prefix, pairwise(chunk.first_turn), strict=True
            )
        ]

    assert episodes(sampled) != episodes(shared)
    assert sorted(episodes(sampled)) == sorted(episodes(shared))
    links = [
        (group, prefix) for each in sampled for group, prefix in zip(each.group_id, each.prefix, strict=True)
    ]
    assert len({prefix[0] for _, prefix in links}) == 1
    assert all(prefix[1][0] == -1 - group for group, prefix in links)


def test_a_table_of_single_turns_gets_no_notes_about_tools(table):
    table.assign(trajectory_id=table.index, turn=0).to_csv("turns.csv", index=False)
    assert not re.search("tool|payload", notes_of(sim.run(JOB | {"workload": "turns.csv"})))


def test_file_order_and_arrival_times_are_kept(table):
    in_order = [table.output_tokens[:32].tolist()] * 2
    asked = sim.sweep(OF_TABLE, ROUTERS[:1], seeds=2, set={"workload.order": "file"})
    assert draws(asked, ROUTERS[0]) == in_order
    timed = table.assign(trajectory_id=table.index, arrival_s=table.index / 10)
    sweep = sim.sweep(JOB | {"workload": timed, "n_samples": 1, "train_gpus": 0}, ROUTERS[:1], seeds=2)
    assert draws(sweep, ROUTERS[0]) == in_order


def test_a_sample_keeps_the_epochs_of_its_trace(table, tmp_path):
    pd.concat([table, table.assign(step=table.step + 4, output_tokens=1000)]).to_csv("twice.csv")
    config = TurnTableWorkload(path="twice.csv", order="sample")
    (chunk,) = drain(TurnTableSource(config, seed=0, n_samples=4, base_dir=tmp_path))
    assert (chunk.output_tokens == 1000).tolist() == [False] * 64 + [True] * 64
    assert set(chunk.prompt_id[:64]) == set(chunk.prompt_id[64:])


@pytest.mark.parametrize(
    ("admission", "total_steps", "warns"),
    [("tail_batching", 6, True), ("tail_batching", 1, False), (None, 6, False)],
)
def test_a_policy_that_may_read_history_is_flagged_when_lengths_repeat(table, admission, total_steps, warns):
    settings = {"workload.num_epochs": 2, "total_steps": total_steps}
    run = sim.run(OF_TABLE, admission=admission, set=settings)
    assert any("later epochs repeat" in line and "tail_batching" in line for line in run.warnings) == warns


def test_the_manuals_example_goes_from_a_table_to_a_job_file(table):
    page = (Path(__file__).parents[3] / "docs/reference/workloads.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert len(example.splitlines()) <= 6
    table[:32].to_csv("rollouts.csv", index=False)
    names = {}
    exec(example, names)
    found = names["found"]
    assert len(found.ranking) > 5
    assert any("cmlfq_cost" in setup or "kv_aware" in setup for setup in found.ranking.index)
    assert len(set(found.confirmation["winner_tokens_per_s"])) > 1
    assert "its trainer is" in found.details()
    job = load_document(found.job).tree
    assert (job["n_samples"], job["batch_size"], job["total_steps"]) == (4, 16, 2)
    assert sorted(sim.run(found.job).trajectories.output_tokens) == sorted(table.output_tokens[:32])


def test_a_large_recorded_batch_is_searched_at_its_size(table, tmp_path, capsys):
    rows = [(i // 2048, i // 8, 50, 100 + i % 7) for i in range(4096)]
    pd.DataFrame(rows, columns=table.columns).to_csv("large.csv", index=False)
    job = {key: JOB[key] for key in ("hardware_config", "model_arch_config", "cluster", "trainer")}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"workload": "large.csv"}))
    assert main(["search", "job.yaml", "--show-config"]) == 0
    assert "\nbatch_size = 2048  #" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("given", "chosen"),
    [
        ({}, (4, 16, 4)),
        ({"batch_size": 32}, (4, 32, 2)),
        ({"n_samples": 2, "total_steps": 3}, (2, 16, 3)),
        ({"max_head_offpolicyness": 3}, (4, 16, 4)),
        ({"workload": {"kind": "turns", "path": "rollouts.csv"}, "name": "mine"}, (4, 16, 4)),
    ],
)
def test_a_table_completes_only_what_the_job_leaves_open(table, tmp_path, capsys, given, chosen):
    job = {key: JOB[key] for key in ("hardware_config", "model_arch_config", "cluster", "trainer")}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"workload": "rollouts.csv"} | given))
    assert main(["search", "job.yaml", "--show-config"]) == 0
    out, err = capsys.readouterr()
    for key, value in zip(("n_samples", "batch_size", "total_steps"), chosen, strict=True):
        assert f"\n{key} = {value}  #" in out
    assert ("fewer steps than two cycles" in err) == ("max_head_offpolicyness" in given)
