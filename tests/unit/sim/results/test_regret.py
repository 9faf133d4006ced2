"""Regret and wins of a sweep, out of records with made-up summaries."""

import json
from math import isfinite

import numpy as np
import pytest

from sim.results.regret import LOWER_BOUND, makespan_frame, policy_axis, regret_notes, regret_rows, regrets
from sim.results.sweep import SweepResult, open_result
from sim.results.sweep_text import duels, win_lines, win_notes, win_rows, win_title
from sim.results.text import MAX_WIDTH, columns_of_text

SEEDS = 6
NOISE = np.array([0.0, 0.3, -0.2, 0.1, -0.1, 0.2])
"""% of a makespan, by seed."""


def sweep_of(folder, make_sweep, makespans, *, layouts=("a", "b"), seeds=SEEDS, bound=100.0, oracle="oracle"):
    """A sweep on the makespan: `makespans[policy]` is a mean in s, or a function of (layout, seed)."""
    make_sweep(folder, dict.fromkeys(makespans, 1.0), layouts=layouts, seeds=seeds, level="summary")
    described = json.loads((folder / "sweep.json").read_text())
    (folder / "sweep.json").write_text(json.dumps(described | {"metric": "makespan_s"}))
    for policy, mean in makespans.items():
        for layout in layouts:
            for seed in range(seeds):
                cell = folder / "cells" / f"policy={policy},layout={layout},seed={seed}"
                value = mean(layout, seed) if callable(mean) else mean * (1 + NOISE[seed] / 100)
                summary = json.loads((cell / "summary.json").read_text())
                summary |= {"makespan_s": value, "makespan_bound_s": bound}
                (cell / "summary.json").write_text(json.dumps(summary))
                manifest = json.loads((cell / "manifest.json").read_text())
                kind = "oracle" if policy == oracle else f"router_{policy}"
                manifest["config"] |= {"heterogeneous_rollout": {"scheduling": {"scheduler_type": kind}}}
                (cell / "manifest.json").write_text(json.dumps(manifest))
    return SweepResult(folder)


@pytest.fixture(scope="module")
def sweep(make_sweep, tmp_path_factory):
    """Half a per cent, five per cent, and one that depends on the layout."""
    return sweep_of(
        tmp_path_factory.mktemp("regret") / "s",
        make_sweep,
        {
            "near": 110.5,
            "far": 115.5,
            "oracle": 110.0,
            "split": lambda layout, seed: 104.5 if layout == "a" else 121.0,
            "noisy": lambda layout, seed: 110.0 + 20 * (-1) ** seed,
        },
    )


def test_regret_is_the_mean_of_the_seeds_own_ratios(sweep):
    rows = {(row.others["layout"], row.point): row for row in regrets(sweep)}
    far = rows["a", "far"]
    interval, count = far.to_oracle
    assert count == SEEDS
    assert interval.mean == pytest.approx(5.0)
    assert far.to_bound[0].mean == pytest.approx(100 * (1.155 * (1 + NOISE.mean() / 100) - 1))
    assert rows["a", "oracle"].to_oracle[0].mean == 0.0
    split = rows["(all)", "split"].to_bound[0]
    assert split.mean == pytest.approx((4.5 + 21.0) / 2)
    assert [point for place, point in rows if place == "(all)"] == ["near", "far", "oracle", "split", "noisy"]


def test_the_table_has_a_row_a_policy_and_its_half_widths(sweep):
    head, *rows = regret_rows(sweep)
    assert head == [
        "layout", "policy", "makespan s",
        "over oracle %", "95 % interval", "+-", "over bound %", "95 % interval", "+-", "n",
    ]  # fmt: skip
    assert len(rows) == 3 * 5
    near = rows[0]
    assert near[:2] == ["a", "near"]
    assert near[3] == "+0.45"
    assert float(near[5]) < 0.01
    assert any(note.startswith("+-: half the interval's width") for note in regret_notes(sweep))
    assert max(map(len, sweep.table().splitlines())) <= MAX_WIDTH
    assert "regret: makespan over the oracle's" in sweep.table()


def test_wins_count_what_is_one_per_cent_and_decided(sweep):
    found = duels(sweep)
    outcomes = {(d.first, d.second, d.others["layout"]): d.outcome for d in found}
    assert outcomes["near", "far", "a"] == "won"
    assert outcomes["far", "near", "a"] == "lost"
    assert outcomes["near", "oracle", "b"] == "tied"
    assert (outcomes["split", "near", "a"], outcomes["split", "near", "b"]) == ("won", "lost")
    assert outcomes["noisy", "oracle", "a"] == "undecided"
    rows = {row[0]: row[1:] for row in win_rows(sweep, found)}
    assert rows[""] == ["near", "far", "oracle", "split", "noisy"]
    assert rows["near"] == [".", "2-0-0", "0-2-0", "1-0-1", "0-0-0 ?2"]
    assert rows["far"][0] == "0-0-2"
    assert "won-tied-lost at 1 % of makespan, row against column" in sweep.table()
    (widths, _) = win_notes(found)
    assert "of 20 are 1 % or more" in widths


def test_one_seed_decides_nothing_and_says_so(make_sweep, tmp_path):
    sweep = sweep_of(tmp_path / "s", make_sweep, {"x": 110.0, "y": 120.0}, seeds=1)
    found = duels(sweep)
    assert {d.outcome for d in found} == {"undecided"}
    assert not any(isfinite(d.half_width_percent) for d in found)
    assert "one pair of seeds gives no interval" in win_notes(found)[0]
    assert regret_rows(sweep)[1][3:6] == ["+10.00", "-", "-"]


def test_without_an_oracle_a_line_says_so_and_the_bound_stays(make_sweep, tmp_path):
    sweep = sweep_of(tmp_path / "s", make_sweep, {"x": 110.0, "y": 120.0})
    assert "add a point with scheduler_type: oracle to the axis policy" in sweep.table()
    assert regret_rows(sweep)[0][3] == "over bound %"


def test_without_bounds_the_oracle_stays(make_sweep, tmp_path):
    sweep = sweep_of(tmp_path / "s", make_sweep, {"x": 110.0, "oracle": 100.0}, bound=None)
    assert regret_rows(sweep)[0][3:] == ["over oracle %", "95 % interval", "+-", "n"]
    assert "no distance to the bound" in sweep.table()
    assert LOWER_BOUND not in set(makespan_frame(sweep)["policy"])
    assert sweep.plot_regret().axes


def test_a_record_without_either_has_no_regret(make_sweep, tmp_path):
    sweep = SweepResult(make_sweep(tmp_path / "s", {"slow": 1.0, "fast": 1.5}))
    assert policy_axis(sweep) == "policy"
    assert regret_rows(sweep) == []
    assert "no distance to the bound: these records have no makespan_bound_s" in sweep.table()


def test_the_policy_axis_is_the_one_that_changes_the_router(sweep, make_sweep, tmp_path):
    assert policy_axis(sweep) == "policy"
    one = sweep_of(tmp_path / "s", make_sweep, {"x": 110.0})
    assert policy_axis(one) == ""
    assert regret_notes(one) == ["no regret: no axis of this sweep changes the router"]
    assert win_rows(one, duels(one)) == []


def test_the_plot_has_the_bound_then_the_oracle_then_the_policies(sweep):
    frame = makespan_frame(sweep)
    assert list(dict.fromkeys(frame["policy"])) == [LOWER_BOUND, "oracle", "near", "far", "split", "noisy"]
    assert (frame[frame["policy"] == LOWER_BOUND]["makespan_s"] == 100.0).all()
    assert sweep.plot_regret().axes


def test_the_page_has_regret_wins_and_their_figure(sweep, tmp_path):
    page = open_result(sweep.directory).report(tmp_path).read_text()
    assert (tmp_path / "figures" / "regret.png").is_file()
    assert "<h2>Regret</h2>" in page
    assert "<h2>Wins</h2>" in page
    assert "over oracle %" in page
    assert win_title(sweep) in page


def test_a_wide_matrix_is_printed_in_blocks_that_fit():
    rows = [["", *(f"policy{i}" for i in range(30))]]
    rows += [[f"policy{i}", *["10-1-1"] * 30] for i in range(30)]
    lines = win_lines(rows)
    assert max(map(len, lines)) <= MAX_WIDTH
    assert sum(line.count("policy29") for line in lines) == lines.count("") + 2
    assert max(map(len, columns_of_text(rows, left=1))) > MAX_WIDTH


def test_policies_of_one_seed_share_the_least_of_their_bounds(make_sweep, tmp_path):
    sweep_of(tmp_path, make_sweep, {"fast": 110.0, "slow": 120.0}, layouts=("a",), seeds=1)
    summary = tmp_path / "cells" / "policy=slow,layout=a,seed=0" / "summary.json"
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"makespan_bound_s": 115.0}))
    assert [row.to_bound[0].mean for row in regrets(SweepResult(tmp_path))] == pytest.approx([10.0, 20.0])


def test_the_bound_on_own_batches_is_used_and_older_records_say_that_theirs_is_loose(make_sweep, tmp_path):
    old = sweep_of(tmp_path, make_sweep, {"fast": 110.0, "slow": 121.0}, layouts=("a",), seeds=1, bound=11.0)
    assert [row.to_bound[0].mean for row in regrets(old)] == pytest.approx([900.0, 1000.0])
    assert "the bound is loose" in " ".join(regret_notes(old))
    for summary in tmp_path.glob("cells/*/summary.json"):
        summary.write_text(json.dumps(json.loads(summary.read_text()) | {"schedule_bound_s": 110.0}))
    new = SweepResult(tmp_path)
    assert [row.to_bound[0].mean for row in regrets(new)] == pytest.approx([0.0, 10.0])
    assert "loose" not in " ".join(regret_notes(new))
    assert makespan_frame(new)["makespan_s"].tolist() == [110.0, 110.0, 121.0]
