"""Slots that never bind change no result."""

import pandas as pd
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import sim
from tests.support.agent_table import agent_table
from tests.support.examples import examples

UNSHRUNK = (Phase.explicit, Phase.generate)
HARDWARE = st.fixed_dictionaries(
    {"hardware_config": st.sampled_from(["H100", "A100"]), "cluster.gpus_per_node": st.sampled_from([2, 4])}
)
NEVER_BINDING = st.sampled_from(
    [
        {"calls": 1000},
        {"calls_per_node": 1000, "limits_starts": True},
        {"calls": 1000, "rewards_are_calls": True},
        {"calls": 1000, "rewards": 1000},
    ]
)


@settings(max_examples=examples(80, in_ci=6), phases=UNSHRUNK)
@given(
    st.sampled_from(["table", "record", "preset"]),
    NEVER_BINDING,
    HARDWARE,
    st.fixed_dictionaries(
        {"seed": st.integers(0, 9)},
        optional={
            "colocate": st.booleans(),
            "max_head_offpolicyness": st.integers(0, 1),
            "sim.group_reward_s": st.just(2.0),
        },
    ),
)
def test_slots_that_never_bind_change_no_result(tmp_path_factory, kind, slots, hardware, options):
    folder = tmp_path_factory.mktemp("slots")
    agent_table(options["seed"]).to_csv(folder / "turns.csv", index=False)
    job = {"model_arch_config": "Qwen3-0.6B", "total_steps": 2} | hardware | options
    workload = {"path": str(folder / "turns.csv")}
    if kind == "record":
        sim.run(job | {"workload": workload}, out=folder / "run")
        workload = {"path": str(folder / "run")}
    elif kind == "preset":
        workload = {"kind": "preset", "preset": "polytrace_search", "num_prompts": 32}
    free, slotted = (sim.run(job | {"workload": workload | more}) for more in ({}, {"slots": slots}))
    assert slotted.job_summary == free.job_summary
    assert slotted.summary["step_s"] == free.summary["step_s"]
    pd.testing.assert_frame_equal(slotted.trajectories, free.trajectories)
    pd.testing.assert_frame_equal(slotted.turns, free.turns)
