"""What limits a real job's episodes also limits its simulation, its plan, its search and its benchmark."""

import numpy as np
import pandas as pd
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

import sim
from executor.tasks.environments import registry
from libra.config.document import mapping_document
from libra.core.errors import UserError
from libra.job.deriving.episodes import task_limits
from libra.job.resolve import resolve
from libra.record.reader import Run
from libra.workloads.shaping.limits import EpisodeLimits
from libra.workloads.synthetic import PresetWorkload, SyntheticSource
from sim.cli.main import main
from tests.support.fake_run import EXPERIMENT, plan_with, run_fake

JOB = {
    "name": "job",
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 2},
    "model_arch_config": "Qwen3-1.7B",
    "batch_size": 16,
    "n_samples": 4,
    "total_steps": 4,
    "workload": {
        "kind": "environment",
        "environment": {"kind": "dataset", "data_path": "train.jsonl", "reward_function": "reward.py:score"},
        "simulated": {"kind": "turns", "path": "rollouts.csv"},
    },
    "executor": {"model_path": "Qwen/Qwen3-1.7B", "sampling": {"max_new_tokens": 1024}},
}
LENGTHS = [4000 if i == 5 else 300 + 100 * i for i in range(16)] * 4


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table(LENGTHS)


def write_table(lengths, prompt_tokens=100):
    rows = {
        "prompt_id": np.arange(len(lengths)) // 4,
        "prompt_tokens": prompt_tokens,
        "output_tokens": lengths,
    }
    pd.DataFrame(rows).to_csv("rollouts.csv", index=False)


def test_long_answers_are_cut_and_trained_and_the_user_hears_how_much_is_cut(caplog):
    played = sim.run(JOB).trajectories
    assert played["output_tokens"].tolist() == [min(each, 1024) for each in LENGTHS]
    assert played["train_step"].notna().all()
    assert "end 36 of 64 trajectories early, and cut 31.9% of the output tokens" in caplog.text


def planned(capsys):
    with open("job.yaml", "w") as file:
        yaml.safe_dump(JOB, file)
    assert main(["plan", "job.yaml"]) == 0
    return [line for line in capsys.readouterr().out.splitlines() if not line.startswith("note")]


def searched():
    result = sim.search(JOB, seeds=1, choices=False, jobs=1, fresh=True)
    assert "limits" not in yaml.safe_load(result.job.read_text())["workload"]
    return result.ranking["tokens_per_s"].tolist()


@pytest.mark.parametrize(
    "outcome",
    [
        planned,
        lambda _: sim.sweep(JOB, seeds=1, jobs=1).frame["makespan_s"].tolist(),
        lambda _: searched(),
    ],
    ids=["plan", "sweep", "search"],
)
def test_a_command_gives_what_it_gives_for_a_table_that_was_cut_by_hand(outcome, capsys):
    of_whole = outcome(capsys)
    write_table([min(each, 1024) for each in LENGTHS])
    assert outcome(capsys) == of_whole


def test_a_first_prompt_that_fills_the_context_is_dropped_as_in_a_real_run_and_the_advice_works():
    write_table(LENGTHS * 2, prompt_tokens=[5000] * 4 + [100] * 124)
    short = sim.run(
        JOB, set={"heterogeneous_rollout.max_model_len": 3072, "workload.simulated.order": "file"}
    )
    (warning,) = [each for each in short.warnings if "too long" in each]
    assert "; raise heterogeneous_rollout.max_model_len" in warning
    longer = sim.run(JOB, set={"heterogeneous_rollout.max_model_len": 8192})
    assert not [each for each in longer.warnings if "too long" in each]


def test_simulated_episodes_reach_the_limits_that_those_of_the_executor_reach(tmp_path):
    environment = {"kind": "arithmetic", "max_turns": 2, "max_turn_tokens": 3, "chat": False}
    real = run_fake(tmp_path, given=plan_with(tmp_path, environment))
    real_turns = Run.open(real.outcome.attempt).turns
    rows = [(i, turn, 10 + 10 * turn, 6) for i in range(64) for turn in range(4)]
    rows = [(i, turn, prompt, 3 if turn == 0 else output) for i, turn, prompt, output in rows]
    turns = pd.DataFrame(rows, columns=["trajectory_id", "turn", "prompt_tokens", "output_tokens"])
    turns.to_csv("turns.csv", index=False)
    job = yaml.safe_load(EXPERIMENT)
    played = {"kind": "turns", "path": "turns.csv", "tool_latency_s": 0}
    job["workload"] |= {"environment": environment, "simulated": played}
    simulated = sim.run(job).turns
    for column in ("turn", "output_tokens"):
        assert simulated[column].max() == real_turns[column].max(), column


NEEDED = {
    "dapo_math": {"tool": "checker", "dialogue": {"max_turns": 2}},
    "agent": {"command": "true", "data_path": "train.jsonl"},
    "dataset": JOB["workload"]["environment"],
}


@pytest.mark.parametrize("kind", registry.BUILT_IN)
def test_the_simulator_knows_each_environments_limits(kind):
    def config_with(settings):
        return registry.find_environment(NEEDED.get(kind, {}) | {"kind": kind} | settings).config

    config = config_with({})
    for name in ("max_turns", "max_calls", "max_turn_tokens", "max_prompt_tokens"):
        in_dialogue = hasattr(getattr(config, "dialogue", None), name)
        is_unused = (kind, name) == ("gsm8k", "max_turns")  # It has no tool, so no second turn.
        if (in_dialogue or hasattr(config, name)) and not is_unused:
            dialogue = NEEDED.get(kind, {}).get("dialogue", {}) | {name: 7}
            limits = task_limits(config_with({"dialogue": dialogue} if in_dialogue else {name: 7}))
            assert getattr(limits, name.replace("calls", "turns")) == 7, name


def limits_of(**settings):
    placed = {"train_gpus": 1, "heterogeneous_rollout": {"instances": [{"tp": 1}], "max_model_len": 40960}}
    return resolve(mapping_document(JOB | placed | settings), {}).experiment.workload.limits


def test_limits_follow_the_job_are_refused_beside_it_and_do_not_bind_a_playback():
    own = {"workload.environment": {"kind": "r2e_gym", "max_turn_tokens": 2000, "max_prompt_tokens": 900}}
    job = {key: value for key, value in JOB["workload"].items() if key != "environment"}
    assert limits_of(workload=job, **own) == EpisodeLimits(1024, 40, 900, 40960)
    assert limits_of(**{"executor.playback": True}) is None
    with pytest.raises(UserError, match=r"workload.limits: follows from executor.sampling.*; leave it out"):
        limits_of(**{"workload.limits": {"max_turns": 2}})


def outputs_of(chunk):
    return np.split(chunk.output_tokens, chunk.first_turn[1:-1])


def cut_by_loop(prompts, outputs, limits):
    if limits.max_context_tokens and prompts[0] >= limits.max_context_tokens:
        return None  # The run drops it.
    played = []
    for turn, (prompt, output) in enumerate(zip(prompts, outputs, strict=True)):
        if turn == limits.max_turns or (turn and prompt > (limits.max_prompt_tokens or prompt)):
            break
        room = min(limits.max_turn_tokens or output, (limits.max_context_tokens or 10**9) - prompt)
        if room > 0:
            played.append(min(output, room))
        if output > room:
            break
    return played


@given(*(st.none() | st.integers(1, most) for most in (2000, 20, 20_000, 20_000)))
def test_a_preset_is_cut_as_a_plain_loop_cuts_it(turn_tokens, turns, prompt_tokens, context_tokens):
    limits = EpisodeLimits(turn_tokens, turns, prompt_tokens, context_tokens)
    config = PresetWorkload(num_prompts=16)
    whole = SyntheticSource(config, seed=0, n_samples=1).next_chunk()
    cut = SyntheticSource(config, seed=0, n_samples=1, episode=limits).next_chunk()
    prompts = np.split(whole.prompt_tokens, whole.first_turn[1:-1])
    for prompt, output, played in zip(prompts, outputs_of(whole), outputs_of(cut), strict=True):
        assert cut_by_loop(prompt, output, limits) in (played.tolist(), None)
