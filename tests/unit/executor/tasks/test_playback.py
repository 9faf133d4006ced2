"""`executor.playback`: a run on stand-in engines does the turns that the simulator does for the same file."""

import pytest

import sim
from libra.core.errors import UserError
from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.fake_run import document, plan_of, run_fake
from tests.support.fake_server import FakeConfig
from tests.support.virtual_time import use_virtual_time

TURNS = "trajectory_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s\n" + "".join(
    f"{i},{turn},{10 + turn * (20 + i)},{9 + i},grep,{0.05 * turn}\n"
    for i in range(8)
    for turn in range(1 + i % 3)
)
PLAYED = ("executor.playback=true", "total_steps=4", "workload={kind: turns, path: turns.csv}")
SAME = ["trajectory_id", "turn", "prompt_tokens", "output_tokens"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "turns.csv").write_text(TURNS)
    return tmp_path


def by_turn(turns):
    return turns.sort_values(SAME[:2]).reset_index(drop=True)


def test_turns_have_the_simulators_lengths_and_tools_take_their_time(folder, monkeypatch):
    use_virtual_time(monkeypatch)
    sets = (*PLAYED, "heterogeneous_rollout.max_model_len=128", "executor.trainer.max_seq_length_tokens=128")
    run = run_fake(folder, *sets, fake=FakeConfig(max_model_len=128))
    tree = document(folder, *sets).tree
    real, simulated = by_turn(Run.open(run.outcome.attempt).turns), by_turn(sim.run(tree).turns)
    assert real[SAME].equals(simulated[SAME])
    assert len(real) == 60
    assert real["output_tokens"].max() > 8  # longer than executor.sampling allows
    later = real[real["turn"] == 2]
    assert (
        later["submitted_s"].to_numpy() - real.loc[later.index - 1, "finished_s"].to_numpy() >= 0.049
    ).all()
    samples = run.trainer.batches[1].samples
    assert len({sample.reward for sample in samples}) == 4  # or the trainer would skip the groups
    assert run.steps[0]["truncated_fraction"] == 0
    assert not replay(run.outcome.attempt).difference


def test_compaction_and_a_sub_agent_are_played_as_the_sequences_that_the_simulator_trains(folder):
    calls = [("main", 20), ("main", 30), ("sub", 8), ("main", 40), ("main", 24), ("main", 30)]
    rows = [f"{i},{turn},{who},{size},5\n" for i in range(8) for turn, (who, size) in enumerate(calls)]
    (folder / "turns.csv").write_text(
        "".join(["trajectory_id,turn,agent,prompt_tokens,output_tokens\n", *rows])
    )
    sets = (*PLAYED, "total_steps=1", "workload.tool_latency_s=0")
    run = run_fake(folder, *sets)
    samples = [each for each in run.trainer.batches[1].samples if each.trajectory_id == 0]
    assert [(len(each.tokens), each.loss_mask.sum()) for each in samples] == [(45, 15), (13, 5), (35, 10)]
    assert samples[2].tokens[:20].tolist() == samples[0].tokens[:20].tolist()
    assert sim.run(document(folder, *sets).tree).train_steps["num_tokens"].tolist() == [8 * (45 + 13 + 35)]


def test_the_samples_of_a_preset_share_their_prompt_and_groups_do_not(tmp_path):
    preset = (
        "workload={kind: environment, simulated: {kind: preset, preset: search_r1, max_context_tokens: 4000}}"
    )
    longer = ("heterogeneous_rollout.max_model_len=4096", "executor.trainer.max_seq_length_tokens=4096")
    playback = plan_of(tmp_path, "executor.playback=true", preset, *longer).environment
    first, second, other = (
        playback.reset(playback.tasks[task], None, sample).first_prompt.token_ids
        for task, sample in ((0, 0), (0, 1), (1, 0))
    )
    assert first == second
    assert first[:16] != other[:16]


@pytest.mark.parametrize(
    ("sets", "rows", "message"),
    [
        (["executor.playback=false"], "", "or set executor.playback: true"),
        (["workload={kind: environment}"], "", "name them in workload.simulated"),
        (["executor.evaluation.interval_steps=1"], "", "has no tasks to evaluate"),
        ([], "", "raise heterogeneous_rollout.max_model_len from 64"),
    ],
)
def test_what_cannot_be_played_is_refused(folder, sets, rows, message):
    header, first, *rest = TURNS.splitlines(keepends=True)
    (folder / "turns.csv").write_text("".join([header, first, rows, *rest]))
    with pytest.raises(UserError, match=message):
        plan_of(folder, *PLAYED, *sets)
