"""Natural ways to name an arm or a run work, and any wrong argument of a result's method is a UserError."""

import inspect
from dataclasses import dataclass

import pandas as pd
import pytest

import executor
import sim
from libra.api import Placement
from libra.core.errors import UserError
from sim import SearchResult
from sim.advice.result import Advice
from sim.benchmarking.result import BenchmarkResult, Outcome
from sim.benchmarking.suite import Scenario
from sim.results.run import RunResult, compare_runs
from sim.results.sweep import SweepResult, open_result
from tests.support import fake_run
from tests.system.tiny import write_experiment
from tests.unit.sim.results.test_verdicts import metrics

WRONG = (
    "nonsense",
    -3.5,
    object(),
    [["a"]],
    {"nonsense": []},
    (1, 2, 3, 4),
    dict,
    b"a",
    pd.DataFrame({"a": [1, 2]}),
)
RIGHT = {"first": "round_robin", "second": "First", "metric": "makespan_s", "method": "sync"}
RIGHT |= {"setting": "max_head_offpolicyness"}
"""For the required arguments beside the wrong one."""


@dataclass(frozen=True)
class Config:
    pass


class First:
    def __init__(self, config: Config, rng):
        self.placement = Placement(lambda trajectory, view: (least := view.least_turns()) and (least[0], ""))

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)


@pytest.fixture(scope="module")
def experiment(tmp_path_factory):
    axes = {"max_head_offpolicyness": [0, 1]}
    return write_experiment(tmp_path_factory.mktemp("arguments"), {"sweep": {"axes": axes}})


@pytest.fixture(scope="module")
def sweep(experiment):
    return sim.sweep(experiment, ["round_robin", First, ("srpt", {"order": "longest"})], seeds=1)


def wrong_calls(result):
    """Yield each public method that Libra defines, with each of its arguments wrong in each way."""
    for name, function in inspect.getmembers(type(result), inspect.isfunction):
        if name.startswith("_") or function.__module__.startswith("pandas"):
            continue
        parameters = inspect.signature(method := getattr(result, name)).parameters.values()
        required = [each.name for each in parameters if each.default is each.empty]
        right = {key: RIGHT[key] for key in required if key in RIGHT}
        for each in parameters:
            if each.annotation not in (bool, "bool"):  # Any value is true or false.
                values = WRONG[1:] if each.name == "out" else WRONG  # Any text names a folder.
                yield from ((method, right | {each.name: value}) for value in values)


def assert_refuses_all(result, least):
    calls = list(wrong_calls(result))
    assert len({method.__name__ for method, _ in calls}) >= least
    for method, arguments in calls:
        with pytest.raises(UserError) as caught:
            pytest.fail(f"{method.__name__}({arguments}) returned {type(method(**arguments))}")
        assert "\n" not in str(caught.value)


def test_every_method_of_a_sweep_and_a_run_refuses_wrong_arguments(sweep):
    assert_refuses_all(sweep, 20)
    assert_refuses_all(sweep.run(), 1)
    assert_refuses_all(sim.compare(sweep.run(), sweep.run()), 0)


def test_every_method_of_the_other_results_refuses_wrong_arguments(tmp_path):
    outcome = Outcome(
        "sync",
        Scenario("tiny", 0, 100, {}, (0, 1), "split"),
        False,
        "finished",
        runs=pd.DataFrame([metrics()]),
    )
    assert_refuses_all(BenchmarkResult([outcome], "", tmp_path), 1)
    (tmp_path / "search.json").write_text('{"ranking": [{"setup": "a"}], "confirmation": {}}')
    assert_refuses_all(SearchResult(tmp_path), 2)
    fake_run.run_fake(tmp_path)
    assert_refuses_all(executor.reopen(tmp_path / "run"), 2)
    with pytest.raises(UserError, match="folder=3: give a folder"):
        object.__new__(Advice).write(3)


@pytest.mark.parametrize("call", [RunResult, SweepResult, SearchResult, open_result, sim.reopen, sim.compare])
def test_what_opens_a_result_refuses_what_is_no_folder(call):
    for value in WRONG:
        with pytest.raises(UserError):
            call(value)


@pytest.mark.parametrize(
    ("arm", "cell"),
    [
        ("First", "policy=First, max_head_offpolicyness=0"),
        (First, "policy=First, max_head_offpolicyness=0"),
        (1, "policy=round_robin, max_head_offpolicyness=1"),
        ({"policy": First, "max_head_offpolicyness": 1}, "policy=First, max_head_offpolicyness=1"),
        ("policy=First, max_head_offpolicyness=1", "policy=First, max_head_offpolicyness=1"),
        ("srpt", "policy=srpt order=longest, max_head_offpolicyness=0"),
        (("srpt", {"order": "longest"}), "policy=srpt order=longest, max_head_offpolicyness=0"),
    ],
)
def test_an_arm_is_named_as_it_was_given(sweep, arm, cell):
    assert sorted(sweep.run(arm).cell.split(", ")) == sorted([*cell.split(", "), "seed=0"])


def test_other_methods_take_the_same_names(sweep):
    assert "policy=First" in sweep.plot_steps("First").axes[1].get_title(loc="left")
    assert list(sweep.gpu_time(First).index) == list(sweep.gpu_time(["First"]).index) == ["First, 0"]
    assert len(sweep.at("First")) == len(sweep.runs(First)) == 2


def test_a_name_that_fits_two_axes_is_refused_with_both(tmp_path):
    axes = {"max_head_offpolicyness": [1, 2], "total_steps": [1]}
    sweep = sim.sweep(write_experiment(tmp_path, {"sweep": {"axes": axes}}), seeds=1, record="summary")
    with pytest.raises(UserError, match=r"give \{'max_head_offpolicyness': '1'\} or \{'total_steps': '1'\}"):
        sweep.run(1)


@pytest.mark.parametrize(
    ("arms", "name"), [(["round_robin", First], "First"), ({"theirs": "round_robin", "mine": First}, "mine")]
)
def test_the_baseline_may_be_a_class(experiment, arms, name):
    assert sim.sweep(experiment, arms, baseline=First, seeds=1, record="summary").file.baseline == {
        "policy": name
    }
    for wrong in WRONG:
        with pytest.raises(UserError, match="baseline"):
            sim.sweep(experiment, arms, baseline=wrong, seeds=1)


def test_compare_takes_a_list_and_folders_and_says_how_to_pick_a_sweeps_run(sweep):
    a, b = sweep.run(), sweep.run(1)
    table = sim.compare(a, b)
    assert table.equals(sim.compare([a, b]))
    assert table.equals(sim.compare(str(a.directory), b.directory))
    assert "a against b [%]" in sim.compare(a, b, baseline=b)
    for call in (sim.compare, compare_runs):
        for runs in ((a, sweep), (sweep, a), (sweep.directory, a)):
            with pytest.raises(UserError, match=r"give one, such as sweep\.run\("):
                call(*runs)
    for wrong in WRONG:
        with pytest.raises(UserError, match="there are a, b"):
            sim.compare(a, b, baseline=wrong)
