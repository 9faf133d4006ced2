"""A method with several roles is one arm of a sweep, and a sweep names its baseline and why cells failed."""

import pytest

import sim
from libra.core.errors import UserError
from libra.policies.admission import Admission
from tests.system.jobs.test_training_sequences import JOB as SIZES

pytestmark = pytest.mark.filterwarnings("ignore")
JOB = SIZES | {"workload": {"kind": "preset", "preset": "polytrace_math"}, "max_head_offpolicyness": 1}
METHOD = {"admission": ("over_provision", {"over_provision_factor": 1.5}), "training": {"on_stale": "drop"}}
TWO_AXES = {"admissions": [None, "over_provision"], "trainings": {"wait": None, "drop": {"on_stale": "drop"}}}


class Broken(Admission):
    def on_event(self, now, event, view):
        raise KeyError("a defect")


def test_a_method_is_compared_with_the_job_as_it_is():
    sweep = sim.sweep(JOB, {"mine": METHOD}, seeds=1)
    (row,) = sweep.differences()
    assert (row.point, row.baseline_point) == ("mine", "default")
    policies = sweep.runs({"policy": "mine"})[0].manifest["config"]["policies"]
    assert (policies["admission"]["kind"], policies["training"]["on_stale"]) == ("over_provision", "drop")
    assert sweep.plot_differences().axes[0].get_title("left") == "Against default"


def test_a_method_after_a_baseline_adds_no_arm():
    sweep = sim.sweep(JOB, ["round_robin", {"policy": "round_robin", "admission": "kv_aware"}], seeds=1)
    assert sweep.file.axes == {"policy": ["round_robin", "round_robin + kv_aware"]}


def test_a_misspelt_role_is_refused():
    with pytest.raises(UserError, match=r"traning is not a role.*training"):
        sim.sweep(JOB, {"mine": {"admission": None, "traning": None}})


def test_a_plot_names_the_baseline_that_each_row_has():
    title = sim.sweep(JOB, seeds=1, **TWO_AXES).plot_differences().axes[0].get_title("left")
    assert title == "Against admission=default, at the same training"


def test_a_baseline_that_is_set_by_key_holds():
    baseline = {"admission": "over_provision", "training": "drop"}
    assert sim.sweep(JOB, seeds=1, set={"sweep.baseline": baseline}, **TWO_AXES).file.baseline == baseline


def test_failed_cells_show_their_cause():
    text = " ".join(str(sim.sweep(JOB, {"mine": {"admission": Broken}}, seeds=2)).split())
    assert "failed: policy=mine, seed=0 and 1 more: " in text
    assert "a defect" in text
