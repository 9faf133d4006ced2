"""The README's example and the frameworks' profiles, against the runs that their authors published."""

import pytest
import yaml

import sim
from benchmarks.asynchrony import published
from benchmarks.asynchrony.published_runs import PublishedRun, facts_of
from benchmarks.publishing.store import ROOT
from benchmarks.studies.recipe import step_s
from libra.cost.hardware import catalogue

RECIPE_STEP_S = 8.84 * 3600 / 40
RUNS = yaml.safe_load((ROOT / published.DATA).read_text())


@pytest.mark.parametrize("num_steps", [8, 40])
def test_the_readmes_job_takes_as_long_as_its_published_run(num_steps):
    summary = sim.run("skyrl_r2e_gym", set={"total_steps": num_steps}, record="summary").summary
    assert step_s(summary) == pytest.approx(RECIPE_STEP_S, rel=0.2)


@pytest.mark.parametrize(("baseline", "arm"), [("verl-128", "verl-128-0.5"), ("areal-1.5b", "areal-4")])
def test_a_frameworks_main_gain_from_asynchrony_is_predicted(tmp_path, baseline, arm):
    def times_s(name):
        run = PublishedRun.of(facts_of(name, RUNS["runs"]), tmp_path)
        return run.measured_s, run.step_s(sim.run(run.job))

    (measured_s, simulated_s), (measured_arm_s, simulated_arm_s) = times_s(baseline), times_s(arm)
    assert simulated_s / simulated_arm_s == pytest.approx(measured_s / measured_arm_s, rel=0.15)


def test_the_profiles_have_the_values_of_their_fit():
    fitted = published.fitted_host_s(RUNS)
    shipped = {name: catalogue("profiles")[name]["cost.rollout.host_per_step_s"] for name in fitted}
    assert shipped == pytest.approx(fitted, rel=0.1)
