"""Naming the layout that Libra chose changes no workload, and slots that never bind change no result."""

import pandas as pd
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import sim
from libra.config._workload import workload_of
from libra.config.document import mapping_document
from libra.config.resolve import resolve
from sim.model.config import SimConfig
from tests.support.agent_table import agent_table
from tests.support.examples import examples

UNSHRUNK = (Phase.explicit, Phase.generate)
TASKS = [
    {"kind": "r2e_gym", "max_turns": 30},
    {"kind": "search_r1"},
    {"kind": "code_agent"},
    {"kind": "agent", "command": "true"},
    {"kind": "arithmetic"},
    {"kind": "dapo_math"},
    {"kind": "gsm8k"},
    {"kind": "mine.py:Task", "max_turns": 12},
    {"kind": "mine.py:Task"},
]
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


def resolved_of(job):
    return resolve(mapping_document(job), {"sim": SimConfig})


def played(resolved):
    chunk = workload_of(resolved.experiment, resolved.workload_folder).next_chunk()
    columns = (chunk.first_turn, chunk.prompt_tokens, chunk.output_tokens, chunk.tool_latency_s)
    return [each.tolist() for each in columns]


@settings(max_examples=examples(240, in_ci=9), phases=UNSHRUNK)
@given(
    st.sampled_from(TASKS),
    HARDWARE,
    st.fixed_dictionaries(
        {"total_steps": st.integers(1, 3), "batch_size": st.sampled_from([8, 32]), "seed": st.integers(0, 9)},
        optional={
            "colocate": st.booleans(),
            "executor.sampling.max_new_tokens": st.sampled_from([256, 4096]),
            "heterogeneous_rollout.max_model_len": st.sampled_from([2048, 16384]),
        },
    ),
)
def test_naming_the_chosen_layout_changes_no_workload(task, hardware, sizes):
    workload = {"kind": "environment", "environment": task}
    job = {"model": "Qwen/Qwen3-0.6B", "workload": workload} | hardware | sizes
    chosen = resolved_of(job)
    tree = chosen.tree()
    layout = {key: tree[key] for key in ("colocate", "train_gpus")}
    layout["heterogeneous_rollout.instances"] = tree["heterogeneous_rollout"]["instances"]
    assert resolved_of(job | layout).experiment.workload.simulated == chosen.experiment.workload.simulated
    # The context's default depends on the form, and cuts the episodes.
    layout["heterogeneous_rollout.max_model_len"] = tree["heterogeneous_rollout"]["max_model_len"]
    assert played(resolved_of(job | layout)) == played(chosen)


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
