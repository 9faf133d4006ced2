"""Ours against the optimum of the generator at small scale, and the optimum against plain counting."""

import json

import numpy as np
import pytest

from libra.core.ids import ToolStatus
from libra.core.streams import stream
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload, preset_of
from sim.cli.main import main
from sim.validation.route_accuracy.bayes import Posterior, Sums, _generators, optimal, particles
from sim.validation.route_accuracy.cases import bucket_of, make_preset

PRESET = "search_r1"  # few turns, so few questions: a point takes about a second
SAMPLES = 16
EDGES = (400.0, 1100.0)
SHARE = 0.05


def points_of(arguments: list[str], tmp_path, capsys) -> list[dict[str, float]]:
    """Of the curve that the command writes; what it prints says the same."""
    out = tmp_path / "curve.json"
    assert main(["route-accuracy", *arguments, "--json", str(out)]) == 0
    table = capsys.readouterr().out.splitlines()
    points = json.loads(out.read_text())["points"]
    for point, row in zip(points, table[3:], strict=False):
        shown = row.split()
        assert f"{100 * point['ours']:.1f}" in shown
        assert f"{100 * point['bayes']:.1f}" in shown
    return points


def check(point: dict[str, float]) -> None:
    assert point["ours"] >= point["bayes"] - SHARE
    # Nobody beats the optimum but by chance, and where it is right it knows how often it is.
    assert point["ours"] <= point["bayes"] + 2 * point["gap_error"]
    assert point["bayes"] == pytest.approx(point["bayes_expects"], abs=0.06)
    assert point["bayes"] > point["id_turn"]


def test_ours_is_within_five_points_of_the_optimum_at_each_coupling(tmp_path, capsys):
    points = points_of([PRESET, "--prompts", "12", "--coupling", "0.2,0.6,0.9"], tmp_path, capsys)
    assert [point["coupling"] for point in points] == [0.2, 0.6, 0.9]
    for point in points:
        check(point)


@pytest.mark.parametrize(
    ("preset", "couplings"),
    [
        (PRESET, ["0.3"]),
        ("tau_dialogue", ["0.3", "0.9"]),
        ("terminal_agent", ["0.3", "0.9"]),
    ],
)
def test_so_it_is_where_failures_tell_of_the_rest(tmp_path, capsys, preset, couplings):
    argv = [preset, "--prompts", "20", "--coupling", ",".join(couplings), "--failure-lengthens", "0,3"]
    points = points_of(argv, tmp_path, capsys)
    assert [point["failure_lengthens"] for point in points] == [0.0, 3.0] * len(couplings)
    for point in points:
        check(point)


@pytest.mark.parametrize("lengthens", [0.0, 3.0])
def test_the_optimum_is_what_counting_says(lengthens: float):
    """Among 40,000 trajectories of the generator, those that began alike: how they went on is the posterior."""
    workload = PresetWorkload(
        preset=PRESET, num_prompts=40_000, group_correlation=0.0, failure_lengthens=lengthens
    )
    asked = make_preset(workload, seed=1, n_samples=1)
    generator = _generators(asked, preset_of(workload))[0]
    sums = Sums(load_preset(PRESET), int(load_preset(PRESET).turns.maximum), stream(1, "sums"))
    rng = np.random.default_rng(0)
    nobody = [(np.zeros(0, dtype=np.int64), np.zeros(0, dtype=np.int64))]
    turns, output = particles(generator, nobody, rng)
    tools = sorted({each.returns[0].tool for each in asked.trajectories if each.returns})
    compared = 0
    for tool in tools:
        for status in (ToolStatus.SUCCESS, ToolStatus.FAILURE):
            for low, high in ((60, 80), (180, 230)):
                alike = [
                    each
                    for each in asked.trajectories
                    if each.returns
                    and (each.returns[0].tool, each.returns[0].status) == (tool, status)
                    and low <= each.returns[0].output_tokens < high
                ]
                if len(alike) < 200:
                    continue
                remaining = np.array([each.output_tokens - each.returns[0].output_tokens for each in alike])
                counted = np.bincount(bucket_of(remaining.astype(float), EDGES), minlength=3) / len(alike)
                middle = int(np.median([each.returns[0].output_tokens for each in alike]))
                posterior = Posterior(generator, sums, turns[0], output[0])
                of_particles, weight = posterior.after(tool, status, middle, middle, 1)
                said = np.bincount(bucket_of(of_particles, EDGES), weight, 3)
                assert said == pytest.approx(counted, abs=3 * 0.5 / len(alike) ** 0.5 + 0.02)
                compared += 1
    assert compared >= 2


def test_siblings_tell_the_optimum_more_the_more_they_have_in_common():
    certain = []
    for coupling in (0.0, 0.95):
        workload = PresetWorkload(preset=PRESET, num_prompts=4, group_correlation=coupling)
        asked = make_preset(workload, seed=2, n_samples=SAMPLES)
        certain.append(float(optimal(asked, workload, EDGES, seed=0).certainty.mean()))
    assert certain[1] > certain[0] + 0.1
