"""Dynamic sampling in the simulator and in the executor, and the treatment of over-long answers."""

import math
from dataclasses import dataclass
from pathlib import Path

import pytest

from executor.config import resolve_for_executor
from executor.tasks.environments.base import End, Observation, Task, TurnRules
from executor.tasks.episodes import Episode, TokenSequence, Turn
from libra.config.document import load_document
from libra.config.executor.overlong import OverlongConfig
from libra.core.ids import EndReason
from libra.record.reader import Run
from sim.cli.main import main
from sim.validation.replay import replay
from tests.support.fake_run import run_fake
from tests.system.tiny import write_experiment

DYNAMIC = "policies.training.dynamic_sampling=true"
PRESET = {"kind": "preset", "preset": "search_r1", "num_prompts": 400, "reward_probability": 0.3}


def simulate(folder: Path, **changes) -> int:
    usual = {"workload": PRESET, "total_steps": 4, "policies.training.dynamic_sampling": True}
    path = write_experiment(folder, usual | {key.replace("__", "."): value for key, value in changes.items()})
    return main(["run", str(path), "--out", str(folder / "out"), "--set", "sim.debug=true"])


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"max_head_offpolicyness": 0, "partial_rollout": False},
        {"policies__training__on_stale": "drop"},
        {"policies__admission": {"beyond_last_step": False}},
        {"policies__admission": {"kind": "over_provision"}},
        {
            "policies__admission": {"kind": "over_provision", "surplus": "drop"},
            "max_head_offpolicyness": 0,
        },
        {"policies__admission": {"kind": "tail_batching"}},
        {"colocate": True, "cluster__gpus_per_node": 4},
    ],
    ids=str,
)
def test_simulated_batches_are_full_of_groups_with_signal(tmp_path, changes):
    assert simulate(tmp_path, **changes) == 0
    table = Run.open(tmp_path / "out").trajectories
    trained = table[table["place"] == "trained"].groupby("group_id")["reward"].nunique()
    assert trained.tolist() == [2] * 8
    filtered = table[table["drop_reason"] == "equal_rewards"].groupby("group_id")["reward"]
    assert set(filtered.nunique()) == {1}
    assert set(filtered.size()) == {2}
    assert replay(tmp_path / "out").difference == ""


def test_a_simulated_task_without_signal_stops_with_one_line(tmp_path, capsys):
    never = PRESET | {"reward_probability": 0.0}
    assert simulate(tmp_path, workload=never, policies__training__max_filtered_groups=7) == 1
    assert "dropped 7 groups in a row" in capsys.readouterr().err.splitlines()[-1]
    assert Run.open(tmp_path / "out").manifest["exit_reason"] == "failed"
    assert replay(tmp_path / "out").difference == ""


def test_a_limit_on_filtered_groups_is_refused_without_dynamic_sampling(tmp_path, capsys):
    off = {"policies__training__dynamic_sampling": False, "policies__training__max_filtered_groups": 7}
    assert simulate(tmp_path, **off) == 2
    assert "max_filtered_groups has no effect without dynamic_sampling" in capsys.readouterr().err


def test_groups_with_unknown_rewards_are_kept(tmp_path):
    assert (
        simulate(tmp_path, workload={"kind": "turns", "path": "turns.csv", "repeat": 2}, total_steps=2) == 0
    )
    assert Run.open(tmp_path / "out").trajectories["drop_reason"].isna().all()


def test_groups_of_one_are_refused(tmp_path, capsys):
    assert simulate(tmp_path, n_samples=1) == 2
    assert "n_samples is 1" in capsys.readouterr().err


@dataclass(frozen=True)
class MixedConfig:
    num_with_signal: int = 1


class Mixed:
    """Of three tasks, the first `num_with_signal` reward every other sample. The others reward all."""

    turn_rules = TurnRules()

    def __init__(self, config: MixedConfig):
        self.config, self.count = config, 0
        self.tasks = [Task(i, f"task {i}") for i in range(3)]

    def reset(self, task, rng):
        self.count += 1
        reward = float(self.count % 2 or task.prompt_id >= self.config.num_with_signal)
        return Fixed(reward, Observation(text=f"Go{self.count % 10}"))


@dataclass
class Fixed:
    reward: float
    first_prompt: Observation

    def step(self, text, token_ids):
        return End(self.reward)


def mixed(num_with_signal: int) -> str:
    return f"workload.environment={{kind: '{__name__}:Mixed', num_with_signal: {num_with_signal}}}"


def filtered_groups(run) -> set[int]:
    table = Run.open(run.outcome.attempt).trajectories
    return set(table[table["drop_reason"] == "equal_rewards"]["group_id"])


def test_real_batches_are_full_and_a_resume_repeats_no_dropped_prompt(tmp_path):
    sets = (mixed(1), DYNAMIC, "max_head_offpolicyness=0")
    first = run_fake(tmp_path, *sets)
    assert first.outcome.reason is EndReason.STEPS_DONE
    for batch in first.trainer.batches.values():
        assert sorted(sample.reward for sample in batch.samples) == [0] * 4 + [1] * 4
    dropped = filtered_groups(first)
    assert len(dropped) >= 10
    assert sum(step["dropped"].get("equal_rewards", 0) for step in first.steps) == 4 * len(dropped)
    assert first.steps[1]["rollout_reward_mean"] > first.steps[1]["reward_mean"] == 0.5
    assert f"trajectories dropped in this attempt: {4 * len(dropped)} equal_rewards" in first.said
    assert replay(first.outcome.attempt).difference == ""
    done = dropped | set(first.prompts)
    second = run_fake(tmp_path, *sets, "total_steps=5")
    arrived = set(Run.open(second.outcome.attempt).trajectories["group_id"])
    assert second.trainer.version == 5
    assert not arrived & done
    assert arrived | done == set(range(max(arrived) + 1))


def test_a_real_task_without_signal_stops_with_one_line(tmp_path):
    run = run_fake(tmp_path, mixed(0), DYNAMIC, "policies.training.max_filtered_groups=5")
    assert run.outcome.reason is EndReason.FAILED
    assert "dropped 5 groups in a row because all rewards within each were equal (1 in" in str(
        run.outcome.error
    )
    assert replay(run.outcome.attempt).difference == ""


def episode_of(*spans: tuple[int, int], last: str = "stop", **more) -> Episode:
    reasons = ["length"] * (len(spans) - 1) + [last]
    sequence = TokenSequence(generated=[True] * spans[-1][1], **more)
    turns = [Turn(sequence, *span, reason) for span, reason in zip(spans, reasons, strict=True)]
    return Episode(0, 0, 0, None, turns=turns)


@pytest.mark.parametrize(
    ("episode", "penalty", "masked"),
    [
        (episode_of((10, 810)), 0, False),
        (episode_of((10, 910)), 1, False),
        (episode_of((10, 1010)), 2, False),
        (episode_of((10, 1010), last="length"), 2, True),
        (episode_of((10, 1010), (1020, 1030)), 2, False),
        (episode_of((1900, 1990)), 1, False),
        (episode_of((10, 20), out_of_context=True), 2, True),
    ],
)
def test_penalty_and_mask(episode, penalty, masked):
    config = OverlongConfig(mask=True, penalty=2.0, buffer_fraction=0.2)
    assert config.penalty_of(episode, 1000, 2000) == pytest.approx(penalty, abs=1e-9)
    assert config.masks(episode) is masked
    assert (OverlongConfig().penalty_of(episode, 1000, 2000), OverlongConfig().masks(episode)) == (0, False)


@pytest.mark.parametrize("bad", [{"penalty": -1}, {"penalty": math.nan}, {"buffer_fraction": 0}], ids=str)
def test_bad_overlong_settings_are_refused(bad):
    with pytest.raises(ValueError, match=next(iter(bad))):
        OverlongConfig(**bad)


def test_the_trainer_gets_the_penalty_and_the_mask_and_the_record_does_not(tmp_path):
    overlong = "executor.overlong={mask: true, penalty: 1, buffer_fraction: 0.5}"
    run = run_fake(tmp_path, mixed(3), overlong, f"executor.sampling.stop={list('0123456789')}")
    earned = Run.open(run.outcome.attempt).trajectories.set_index("trajectory_id")["reward"]
    assert set(earned.dropna()) == {0, 1}
    for step, batch in zip(run.steps, run.trainer.batches.values(), strict=True):
        penalties = [earned[sample.trajectory_id] - sample.reward for sample in batch.samples]
        lengths = [len(sample.tokens) - len("Go0") for sample in batch.samples]
        assert penalties == pytest.approx([max(0, length - 4) / 4 for length in lengths])
        cut = [chr(sample.tokens[-1]) not in "0123456789" for sample in batch.samples]
        trained = [0 if is_cut else length for is_cut, length in zip(cut, lengths, strict=True)]
        assert [sample.num_loss_tokens for sample in batch.samples] == trained
        assert step["masked_fraction"] == sum(cut) / 8
        assert step["length_penalty_mean"] == pytest.approx(sum(penalties) / 8)
    assert 0 < sum(step["masked_fraction"] for step in run.steps) < 3


def test_a_run_in_which_everything_is_masked_stops(tmp_path):
    sets = ("executor.overlong.mask=true", "executor.trainer.grpo.max_empty_batches=2")
    run = run_fake(tmp_path, mixed(3), *sets)
    assert "executor.overlong.mask left out every trajectory" in str(run.outcome.error)


def test_the_example_resolves():
    resolved = resolve_for_executor(load_document(Path(__file__).parents[3] / "examples" / "dapo.yaml"))
    assert resolved.tree()["policies"]["training"]["dynamic_sampling"]
    assert resolved.private["executor"].overlong.penalty == 1
