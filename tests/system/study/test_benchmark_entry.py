"""The benchmark compares a user's policy with the best reference under the same switches, and prints only that."""

from functools import partial

import pytest
import yaml

import sim
from sim.benchmarking import suite
from tests.property.test_unchanged_policies import SameAdmission, SameRouter, SameTraining
from tests.support.study import TailAwareRouter
from tests.system.benchmark.test_benchmark_tracks import TINY

MATCHED = "TailAwareRouter + switches"
CONTROL = "default policies + switches"


@pytest.fixture(scope="module")
def enter(tmp_path_factory):
    folder = tmp_path_factory.mktemp("suite") / "v2"
    folder.mkdir()
    scenario = TINY | {"name": "apart", "colocate": False, "max_head_offpolicyness": 1}
    (folder / "apart.yaml").write_text(yaml.safe_dump(scenario))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(suite, "SUITE", folder)
        references = ["pipelinerl", "april", "built_in"]
        yield partial(
            sim.benchmark,
            policy=TailAwareRouter,
            suite="v2",
            references=references,
            out=folder.parent / "out",
        )


@pytest.fixture(scope="module")
def result(enter):
    return enter()


def test_the_output_leads_with_the_entry_that_has_the_best_references_switches(result):
    lines = str(result).splitlines()
    assert f"{MATCHED} has " in lines[0]
    assert "of the default policies with the same switches" in lines.pop(0)
    assert f"{MATCHED} has " in lines[0]
    assert ": TailAwareRouter has " in lines[1]
    assert lines[2].startswith(
        f"{MATCHED} is TailAwareRouter with stream_training=true and start_ahead.enabled=true"
    )
    assert lines[3].startswith(f"{MATCHED} differs from ")
    assert "stream_training" not in lines[3]
    assert len(lines) <= 26
    assert "\napril" not in str(result)
    assert "\napril" in result.details()


def test_the_second_entry_has_the_switches_in_its_runs_and_is_no_rival_of_the_first(result):
    runs = [result._records([name], "apart").popitem()[1] for name in ("TailAwareRouter", MATCHED)]
    assert [run.config["stream_training"] for run in runs] == [False, True]
    speedups = result.frame.query("is_undistorted and not changes_setup").set_index("method")["speedup"]
    best = speedups.drop(["TailAwareRouter", MATCHED, CONTROL]).max()
    assert result.over_best(TailAwareRouter).item() == pytest.approx(speedups["TailAwareRouter"] / best)
    assert result.over_best(MATCHED).item() > result.over_best(TailAwareRouter).item()


def test_the_plot_marks_both_entries(result):
    names = result.plot().axes[0].get_yticklabels()
    assert {each.get_text() for each in names if each.get_fontweight() == "bold"} == {
        "TailAwareRouter",
        MATCHED,
    }


def test_a_switch_that_the_user_has_set_is_left_alone_and_named_as_a_difference(enter):
    found = enter(set={"stream_training": False, "start_ahead.enabled": True}, name="mine")
    assert set(found.frame["method"]) == {"sync", "pipelinerl", "april", "built_in", "mine", CONTROL}
    assert "mine differs from built_in in the router and stream_training (false against true)." in str(found)


def test_policies_that_change_nothing_tie_with_their_control_and_are_marked(enter):
    found = enter(policy=SameRouter, admission=SameAdmission, training=SameTraining, name="same")
    rows = found.frame.set_index("method")
    assert (
        rows.loc["same + switches", "speedup"] == rows.loc[CONTROL, "speedup"] > rows.loc["same", "speedup"]
    )
    assert rows.loc["same", "speedup"] == rows.loc["pipelinerl", "speedup"]
    assert rows.loc["same + switches", "never_acted"].endswith(f"are those of {CONTROL}")
    assert "(95 % interval: 1.00 to 1.00); verdict: tied" in str(found).splitlines()[0]
    assert rows.loc["same + switches", "caveats"] == rows.loc[CONTROL, "caveats"]
    assert "verdict: won" not in str(found)
    assert f"Runs have {TINY['total_steps']} steps. Intervals are paired over these seeds: " in str(found)
