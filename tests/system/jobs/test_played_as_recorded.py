"""A table of rollouts is played with its own times, rewards and lengths, or is refused."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sim
from libra.core.errors import UserError
from libra.workloads.check import check_trace, drain
from libra.workloads.opening import open_workload
from libra.workloads.parquet import RunWorkload, write_chunks
from libra.workloads.shaping.groups import unequal_share
from libra.workloads.turn_table import TurnTableWorkload
from tests.system.tiny import EXPERIMENT


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def turns(**columns):
    rows = np.arange(48)
    own = {"trajectory_id": rows // 2, "turn": rows % 2, "prompt_id": rows // 4, "output_tokens": 10}
    return pd.DataFrame(own | {"prompt_tokens": 100 + 50 * (rows % 2)} | columns)


def run(table, **keys):
    table.to_csv("turns.csv", index=False)
    return sim.run(EXPERIMENT | {"workload": {"kind": "turns", "path": "turns.csv"}} | keys)


def opened(config, n_samples, trained_groups=None, seed=0):
    return open_workload(
        config, seed=seed, n_samples=n_samples, base_dir=Path(), trained_groups=trained_groups
    )


def test_tool_times_in_other_columns_give_the_same_run():
    times = {"tool_latency_s": 30, "tool_time_s": 30, "tool_latency_ms": 30_000}
    (step_s,) = {run(turns(**{name: value})).summary["step_s"] for name, value in times.items()}
    assert step_s > 30


def test_a_long_call_is_cut_only_by_a_limit_that_the_job_has():
    table = turns(tool_latency_s=1800)
    for keys, limit_s in (
        ({}, 1800),
        ({"sim": {"tool_timeout_s": 50}}, 50),
        ({"executor": {"tool_timeout_s": 70}}, 70),
    ):
        assert run(table, **keys).turns["tool_latency_s"].max() == pytest.approx(limit_s)


def test_tool_times_that_look_like_milliseconds_need_a_confirmation():
    table = turns(tool_latency_s=900 + 40 * np.arange(48))
    with pytest.raises(UserError, match=r"row 4, column tool_latency_s: .*{tool_latency_s: tool_latency_s}"):
        check_trace(table)
    assert (
        check_trace(table, columns={"tool_latency_s": "tool_latency_s"}).figures["tool_latency_s"]["max"]
        == 2780
    )


def test_prompts_that_look_like_new_tokens_need_a_confirmation():
    table = turns(prompt_tokens=[100, 30] * 24, tool_latency_s=1)
    with pytest.raises(UserError, match=r"row 2, column prompt_tokens: .*{prompt_tokens: prompt_tokens}"):
        check_trace(table)
    assert not check_trace(table, columns={"prompt_tokens": "prompt_tokens"}).warnings


@pytest.mark.parametrize("kind", ["turns", "run"])
def test_short_groups_are_filled_with_other_rewards_and_keep_the_mean_length(kind):
    rows = np.arange(40)
    table = pd.DataFrame({"prompt_id": rows, "prompt_tokens": 50 + rows % 2, "output_tokens": 1 + rows})
    table["reward"] = rows % 2
    table.to_csv("table.csv", index=False)
    write_chunks(drain(opened(TurnTableWorkload(path="table.csv"), 1)), Path("stored"))
    config = TurnTableWorkload(path="table.csv") if kind == "turns" else RunWorkload(path="stored")
    assert unequal_share(opened(config, 8, 40), 1000) > 0.9
    (chunk,) = drain(opened(config, 8, 40))
    assert chunk.prompt_id.tolist() == np.repeat(rows, 8).tolist()
    assert chunk.output_tokens.mean() == pytest.approx(20.5, rel=0.02)
    assert chunk.prompt_tokens.tolist() == np.repeat(50 + rows % 2, 8).tolist()
    assert (chunk.prefix_tokens <= chunk.prompt_tokens).all()


@pytest.mark.parametrize("has_steps", [True, False])
def test_a_part_of_a_table_is_drawn_from_all_of_it_and_the_whole_keeps_its_order(has_steps):
    rows = np.arange(400)
    table = pd.DataFrame(
        {"prompt_id": rows // 2, "prompt_tokens": 50, "output_tokens": 1 + rows, "step": rows // 20}
    )
    table.iloc[:, : 3 + has_steps].to_csv("table.csv", index=False)

    def lengths(num_groups):
        chunks = drain(opened(TurnTableWorkload(path="table.csv"), 2, num_groups))
        return np.concatenate([each.output_tokens for each in chunks])[: 2 * num_groups]

    assert lengths(50).mean() == pytest.approx(200, rel=0.2)
    assert lengths(200).tolist() == (1 + rows).tolist()


@pytest.mark.parametrize(
    ("name", "problem"), [("1.tsv", "is named like 1.csv"), ("2.xlsx", "is a zip archive")]
)
def test_a_folder_of_steps_has_no_copy_and_no_unread_table(name, problem):
    Path("steps").mkdir()
    turns().to_csv("steps/1.csv", index=False)
    Path("steps", name).write_bytes(b"PK\3\4")
    with pytest.raises(UserError, match=f"{name}: {problem}"):
        check_trace("steps")
