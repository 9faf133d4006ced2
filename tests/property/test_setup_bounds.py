"""No setup of the search space ends before the bounds for any setup."""

import json

import pytest
from hypothesis import given, settings, target
from hypothesis import strategies as st

from benchmarks.studies.results import bounds_of
from libra.config.document import load_document
from sim.runner.simulation import simulate
from sim.searches.space import Space
from sim.searches.trials import Trial, opened_trials
from sim.sweeps.execute import LocalProcesses
from tests.support.examples import examples
from tests.system.sweeps.test_search import SMALL
from tests.system.tiny import write_experiment


def bounds_and_makespans(folder, changes, seed, keep=("start_ahead",)):
    """The bounds of a small experiment, and the makespans of the search's first setups and the first's neighbours."""
    document = load_document(write_experiment(folder, SMALL | changes))
    space = Space(document, keep=keep)
    setups = space.first(5)
    setups += [setup for _, setup in space.neighbours(setups[0]) if space.allows(setup)]
    makespans_s = []
    with opened_trials(folder / "trials", document, space.given, lambda inputs: LocalProcesses(1)) as trials:
        for number, setup in enumerate(setups):
            trial = Trial(str(setup), space.settings(setup), space.given.experiment.total_steps, seed)
            simulate(trials.cell(trial).resolve(), folder / str(number), level="summary")
            summary = json.loads((folder / str(number) / "summary.json").read_text())
            assert summary["num_train_steps"] == trial.num_steps
            assert summary["schedule_bound_s"] <= summary["makespan_s"]
            makespans_s.append(summary["makespan_s"])
        return bounds_of(space, trials, seed), makespans_s


@settings(max_examples=examples(30, in_ci=2), deadline=None)
@given(
    preset=st.sampled_from(["dapo_math", "search_r1", "r2e_gym", "tau_dialogue"]),
    length_scale=st.sampled_from([0.1, 0.5]),
    batch_size=st.sampled_from([4, 16, 64]),
    num_steps=st.integers(1, 3),
    staleness=st.sampled_from([0, 0, 0, 1, 2, 3, 4]),
    seed=st.integers(0, 1000),
)
def test_no_setup_ends_before_the_bounds(
    tmp_path_factory, preset, length_scale, batch_size, num_steps, staleness, seed
):
    workload = SMALL["workload"] | {"preset": preset, "length_scale": length_scale, "num_prompts": 48}
    changes = {
        "workload": workload,
        "batch_size": batch_size,
        "total_steps": num_steps,
        "max_head_offpolicyness": staleness,
    }
    bounds, makespans_s = bounds_and_makespans(tmp_path_factory.mktemp("setups"), changes, seed)
    assert bounds.joint_s >= max(bounds.tail_s, bounds.work_s) > 0
    assert bounds.joint_s >= bounds.started_ahead_s >= bounds.work_s
    bound_s = bounds.work_s if staleness else bounds.joint_s
    target(bound_s / min(makespans_s))
    assert bound_s <= min(makespans_s)


def test_starting_ahead_beats_the_joint_bound_but_not_its_own(tmp_path):
    workload = SMALL["workload"] | {"preset": "r2e_gym", "length_scale": 0.1, "num_prompts": 48}
    bounds, makespans_s = bounds_and_makespans(tmp_path, {"workload": workload}, seed=0, keep=())
    assert bounds.started_ahead_s <= min(makespans_s) < bounds.joint_s


@pytest.mark.parametrize(("estimates", "share"), [("tables", 0.95), ("fitted", 0.91)])
def test_the_joint_bound_is_nearly_reached_where_one_replica_serves_everything(tmp_path, estimates, share):
    changes = {"batch_size": 128, "total_steps": 2, "workload": SMALL["workload"] | {"num_prompts": 64}}
    changes |= {"heterogeneous_rollout.instances": [{"tp": 4, "count": 1}]}
    changes |= {"cluster": {"num_nodes": 1, "gpus_per_node": 4}, "train_gpus": 4, "colocate": True}
    changes |= {"global_resource_planner.allowed_rollout_tp": [4], "cost.rollout.estimates": estimates}
    bounds, makespans_s = bounds_and_makespans(tmp_path, changes, seed=0)
    assert max(bounds.tail_s, bounds.work_s) < 0.8 * min(makespans_s)
    assert share * min(makespans_s) < bounds.joint_s <= min(makespans_s)
