"""A policy that changes nothing ties exactly with its control, whatever the experiment sets for that role."""

from hypothesis import example, given, settings
from hypothesis import strategies as st

import sim
from libra.config.document import load_document
from libra.config.unchecked import value_at
from libra.job.cells import select_cell
from libra.job.policies.sections import kind_key, section_key
from libra.policies.admission import Admission
from libra.policies.recovery import Recovery
from libra.policies.replanning.replan import Replan
from libra.policies.routing.load_balance import LoadBalance
from libra.policies.train_loop import TrainLoop
from tests.support.examples import examples
from tests.system.sweeps.test_search import SMALL
from tests.system.tiny import write_experiment


class SameRouter(LoadBalance):
    """Changes nothing."""


class SameAdmission(Admission):
    """Changes nothing."""


class SameTraining(TrainLoop):
    """Changes nothing."""


class SamePlanner(Replan):
    """Changes nothing."""


class SameRecovery(Recovery):
    """Changes nothing."""


SAME = {
    "routing": SameRouter,
    "admission": SameAdmission,
    "training": SameTraining,
    "planning": SamePlanner,
    "recovery": SameRecovery,
}
JOB = SMALL | {"max_head_offpolicyness": 1, "max_concurrent_rollouts": 24, "workload.num_prompts": 24}
SETTINGS = st.fixed_dictionaries(
    {},
    optional={
        "heterogeneous_rollout.scheduling.scheduler_type": st.sampled_from(["round_robin", "load_balance"]),
        "heterogeneous_rollout.scheduling.max_queue_length": st.integers(2, 8),
        "policies.admission.beyond_last_step": st.booleans(),
        "policies.recovery.restart_delay_s": st.floats(1, 50),
        "stream_training": st.booleans(),
    },
)


def arm_of(role):
    return {section_key(role): {kind_key(role): f"{__name__}:{SAME[role].__name__}"}}


@settings(max_examples=examples(24, in_ci=3), deadline=None)
@given(changes=SETTINGS, seed=st.integers(0, 99))
@example(
    changes={"heterogeneous_rollout.scheduling": {"scheduler_type": "round_robin", "max_queue_length": 3}},
    seed=0,
)
@example(changes={"policies.admission.beyond_last_step": False}, seed=0)
def test_in_a_sweep_an_empty_subclass_ties_in_every_role(tmp_path_factory, changes, seed):
    planner = {"global_resource_planner": {"enabled": True, "initial_allocation_strategy": "configured"}}
    arms = {"control": {}} | {role: arm_of(role) for role in SAME}
    block = {"sweep": {"axes": {"role": arms}, "seeds": [seed], "cost_range": "never"}}
    job = write_experiment(tmp_path_factory.mktemp("same"), JOB | planner | changes | block)
    frame = sim.sweep(job, record="summary").frame
    assert frame[["trained_tokens_per_s", "output_tokens"]].nunique(dropna=False).tolist() == [1, 1]
    assert (frame["status"] == "finished").all()


def test_on_a_searchs_winner_it_ties_in_a_sweep_and_in_a_run(tmp_path):
    options = {"candidates": 2, "seeds": 1, "static": True, "choices": False}
    found = sim.search(write_experiment(tmp_path, JOB), out=tmp_path / "out", **options)
    sweep = sim.sweep(found, [SameRouter], admissions=[SameAdmission], trainings=[SameTraining], seeds=1)
    run = sim.run(found, SameRouter, admission=SameAdmission, training=SameTraining)
    assert len(sweep.frame) == 8
    assert set(sweep.frame["output_tokens"]) == {run.summary["output_tokens"]}
    assert set(sweep.frame["trained_tokens_per_s"]) == {run.summary["trained_tokens_per_s"]}


BEYOND = "policies.admission.beyond_last_step"


def test_an_arm_keeps_what_it_names_and_the_executor_selects_the_same_cell(tmp_path):
    named = {"policies.admission": {"kind": "kv_aware", "beyond_last_step": True}}
    arms = {"open": {"policies.admission": {"kind": "kv_aware"}}, "named": named}
    job = write_experiment(tmp_path, {BEYOND: False, "sweep": {"axes": {"arm": arms}, "seeds": 1}})
    sweep = sim.sweep(job, record="summary")
    for arm, wanted in (("open", False), ("named", True)):
        document = load_document(job)
        select_cell(document, f"arm={arm}")
        assert value_at(document, BEYOND) is wanted
        assert sweep.run(arm).record.config["policies"]["admission"]["beyond_last_step"] is wanted
