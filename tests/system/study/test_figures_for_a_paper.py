"""Every plot follows the user's style, and no text overlaps or is cut off in a paper's column or on its page."""

import matplotlib as mpl
import matplotlib.style
import numpy as np
import pytest
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

import sim
from libra.record.fleet_runs.timeline import Slice, Use
from sim.fleet.report import plot_gpus
from sim.results.plots.fidelity import plot_measured_simulated
from sim.results.plots.learning import plot_learning
from tests.support.drawn_texts import drawn_texts, faults
from tests.support.study import JOB, TailAwareRouter

STYLES = {"serif": {"font.size": 7, "font.family": "serif"}, "ggplot": "ggplot"}
ONE_PANEL = ("differences", "gpu_time", "throughput", "curve", "pools", "latency")


@pytest.fixture(scope="module")
def plots(tmp_path_factory):
    arms = [(TailAwareRouter, {"long_threshold_tokens": tokens}) for tokens in (1536, 12288)]
    sweep = sim.sweep(JOB, ["least_connections", *arms], seeds=2, set={"total_steps": 4})
    run = sweep.run(arms[0])
    staleness = sim.sweep_staleness(JOB, ahead=(0, 1), ages=(1, None), steps=3, seeds=1)
    folder = tmp_path_factory.mktemp("benchmark")
    benchmark = sim.benchmark(suite="v2", scenarios=["code_split"], out=folder)
    fixed = {"lr": 1e-6, "output_tokens_mean": 900.0}
    rows = [{"version": step, "reward_mean": step / 9, **fixed} for step in range(1, 9)]
    seconds = np.geomspace(0.3, 40.0, 50)
    slices = [Slice("a", "trainer", Use.TRAINING, 0b1111, 0.0, 60.0)]
    return {
        "differences": sweep.plot_differences,
        "gpu_time": sweep.plot_gpu_time,
        "throughput": sweep.plot_throughput,
        "curve": lambda **ax: sweep.plot_curve("long_threshold_tokens", paired=True, **ax),
        "regret": sweep.plot_regret,
        "latency": sweep.plot_latency_cdf,
        "steps": sweep.plot_steps,
        "gantt": run.plot_gantt,
        "utilisation": run.plot_utilisation,
        "pools": run.plot_pools,
        "staleness": staleness.plot,
        "benchmark": benchmark.plot,
        "learning": lambda: plot_learning(rows, rows[::4]),
        "fidelity": lambda: plot_measured_simulated(seconds, 1.1 * seconds),
        "fleet": lambda: plot_gpus(slices, 8, 100.0),
    }


@pytest.mark.parametrize("width_in", [3.3, 7.0])
@pytest.mark.parametrize("style", STYLES)  # ggplot has the larger font.
def test_no_text_of_any_plot_overlaps_or_is_cut_off(plots, style, width_in):
    found = {}
    with mpl.style.context([STYLES[style], {"figure.figsize": (width_in, 2.0)}]):
        for name, plot in plots.items():
            figure = plot()
            assert figure.get_figwidth() == width_in
            found[name] = faults(figure)
    assert {name: lines for name, lines in found.items() if lines} == {}


def test_a_plot_in_the_users_own_column_has_its_font_and_leaves_most_of_it_to_the_data(plots):
    with mpl.style.context(STYLES["serif"]):
        for name in ONE_PANEL:
            figure = Figure(figsize=(3.3, 2.2), dpi=200, layout="constrained")
            ax = figure.add_subplot()
            plots[name](ax=ax)
            assert faults(figure) == [], name
            texts = drawn_texts(figure)
            assert {text.get_fontfamily()[0] for text in texts} == {"serif"}, name
            assert max(text.get_fontsize() for text in texts) <= 1.2 * 7, name
            assert min(ax.get_position().size) > 0.35, name


def test_the_picture_of_the_steps_has_no_overlap_in_the_house_style_either(plots):
    assert faults(plots["steps"]()) == []


def test_arms_take_the_colours_of_the_users_style(plots):
    with mpl.style.context({"axes.prop_cycle": mpl.cycler(color=["#112233", "#445566"])}):
        line = plots["curve"]().axes[0].lines[0]
    assert to_hex(line.get_color()) == "#112233"


def test_the_check_finds_texts_that_overlap_or_leave_the_figure():
    figure = Figure(figsize=(2, 2))
    for place, text in ((0.1, "first"), (0.15, "second"), (0.9, "far too long")):
        figure.text(place, 0.5, text)
    assert faults(figure) == ["cut off: 'far too long'", "'first' overlaps 'second'"]
