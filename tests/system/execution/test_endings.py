"""What an ending costs with the default checkpoint keys, on the whole-system test's mocks and virtual time."""

import asyncio
import random

import pytest

from executor.runtime import supervisor
from executor.storage.run_state import Exit
from libra.record.learning import read_curve
from tests.support.whole_system import executor_run, speeds, trainer
from tests.support.whole_system.job import Script, Turn, plain_job
from tests.support.whole_system.play import captured_output
from tests.support.whole_system.properties.saving import unsaved_steps
from tests.support.whole_system.scene import Scene

MINUTE, HOUR = 60, 3600
STEP_LENGTHS_S = [1, 20, 2 * MINUTE, 7 * MINUTE, 13 * MINUTE, 14.5 * MINUTE, 25 * MINUTE, 40 * MINUTE]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))]


def run_of(folder, scripts, settings, scene_type=Scene):
    job = plain_job(scripts, settings)
    if "executor.checkpoint" not in settings:
        del job.config["executor"]["checkpoint"]
    scene = scene_type(job)
    return scene, executor_run.ExecutorRun(scene, job.write(folder))


@pytest.fixture
def long_job(tmp_path, monkeypatch):
    """Return the scene and run of a job whose train steps take `train_s`. Rare polls keep the CPU time short."""

    def make(train_s, rollout_s=0.0, settings=()):
        poll_s = min(300, max(2, train_s))
        monkeypatch.setattr(speeds, "_UPDATE_S", train_s)
        monkeypatch.setattr(supervisor, "BEAT_S", poll_s)
        monkeypatch.setattr(executor_run, "_MAX_QUIET_S", 1e5)
        monkeypatch.setattr(executor_run, "_MAX_TICKS", 1e9)
        polls = {"executor.metrics_period_s": poll_s, "executor.engines.health_period_s": poll_s}
        limits = {"total_steps": 1000, "executor.tool_timeout_s": 2 * HOUR}
        scripts = [[Script((Turn(5, rollout_s),), 0, reward) for reward in (0.0, 1.0)] for _ in range(40)]
        return run_of(tmp_path, scripts, polls | limits | dict(settings))

    return make


def drawn_job(long_job, train_s, seed):
    """Return a job with a drawn rollout time and staleness, and a moment in its 5th to 9th step."""
    rng = random.Random(f"{train_s} {seed}")
    rollout_s, staleness = rng.uniform(0, train_s), rng.choice((0, 1))
    settings = {"max_head_offpolicyness": staleness, "max_concurrent_rollouts": 4 * (staleness + 1)}
    period_s = train_s + 1 + rollout_s * (not staleness)
    return *long_job(train_s, rollout_s, settings), 5 + rollout_s + period_s * rng.uniform(4.2, 8.8)


def command(run):
    with captured_output():
        return run.command()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("train_s", STEP_LENGTHS_S)
@pytest.mark.parametrize("ending", ["sbatch", "salloc", "preemption", "interrupt", "stop"])
def test_a_foreseen_ending_loses_no_finished_step(long_job, train_s, seed, ending):
    """Under sbatch, Slurm warns 900 s before the limit. Under salloc it does not."""
    scene, run, at_s = drawn_job(long_job, train_s, seed)
    if ending == "sbatch":
        run.time_limit_s, run.timed_faults = at_s + 900, [(at_s, "time_limit")]
    elif ending == "salloc":
        run.time_limit_s = at_s + min(900, at_s / 3) + 60
    else:
        run.timed_faults = [(at_s, ending)]
    ended = command(run)
    assert ended.status is (Exit.STOPPED if ending in ("interrupt", "stop") else Exit.CUT_OFF)
    assert len(scene.books.steps) >= 3
    assert (unsaved_steps(scene, run.root), scene.broken) == ([], {})
    assert scene.books.steps[-1].finished_s < run.time_limit_s - 15


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("train_s", STEP_LENGTHS_S)
def test_a_kill_loses_at_most_one_step_and_15_minutes(long_job, train_s, seed):
    scene, run, at_s = drawn_job(long_job, train_s, seed)
    run.timed_faults = [(at_s, "kill")]
    assert command(run) is None
    steps, lost = scene.books.steps, unsaved_steps(scene, run.root)
    assert len(steps) >= 3
    saved_s = max((step.finished_s for step in steps[: len(steps) - len(lost)]), default=0)
    assert all(step.finished_s - saved_s <= 15 * MINUTE + 5 for step in lost[:-1])


def test_the_last_steps_before_the_time_limit_are_saved_even_without_periodic_checkpoints(long_job):
    scene, run = long_job(25 * MINUTE, settings={"executor.checkpoint": {"interval_steps": 0}})
    run.time_limit_s = 4 * HOUR + 8 * MINUTE  # The warning comes 8 minutes into step 10.
    assert command(run).wants_allocation
    assert (len(scene.books.steps), scene.books.saved) == (9, [7, 8, 9])


@pytest.mark.parametrize(("pause_s", "saved"), [(10, [3, 6, 9, 12, 15, 16]), (120, [3, 10, 16])])
def test_saves_by_the_clock_pause_training_for_at_most_5_percent(long_job, monkeypatch, pause_s, saved):
    save = trainer.Trainer.save

    async def save_slowly(self, folder):
        await asyncio.sleep(pause_s)
        await save(self, folder)

    monkeypatch.setattr(trainer.Trainer, "save", save_slowly)
    settings = {"total_steps": 16, "executor.checkpoint": {"interval_steps": 100}}
    scene, run = long_job(6 * MINUTE, settings=settings)
    assert command(run).status is Exit.DONE
    assert scene.books.saved == saved


def test_saves_by_the_clock_do_not_displace_the_checkpoints_that_the_user_scheduled(long_job):
    settings = {"total_steps": 9, "executor.checkpoint": {"interval_steps": 3, "keep": 3}}
    scene, run = long_job(20 * MINUTE, settings=settings)
    assert command(run).status is Exit.DONE
    assert scene.books.saved == list(range(1, 10))
    assert sorted(path.name for path in run.root.glob("checkpoints/step-*")) == [
        f"step-00000{step}" for step in (3, 6, 9)
    ]


class Plateau(Scene):
    """From the fourth step on, the trainer finds equal rewards in every group."""

    def strikes(self, fault):
        return len(self.books.steps) >= 3 if fault == "no_signal" else super().strikes(fault)


def plateau_at(folder, reward, settings=()):
    """Return a run whose first three batches have rewards of 0 and 1, and whose later ones only `reward`."""
    groups = [(0.0, 1.0)] * 6 + [(reward, reward)] * 300
    scripts = [[Script((Turn(5, 0.5),), 0, each) for each in group] for group in groups]
    common = {"total_steps": 30, "executor.trainer.grpo.max_empty_batches": 5}
    return run_of(folder, scripts, common | dict(settings), Plateau)


EVALUATES = {"executor.evaluation": {"max_tasks": 4, "interval_steps": 2}}
FILTERS = {"policies.training": {"dynamic_sampling": True, "max_filtered_groups": 12}}


@pytest.mark.parametrize(
    ("settings", "last_step"),
    [
        ({}, 8),
        (EVALUATES | {"colocate": True}, 8),
        (EVALUATES | {"executor.weight_sync.mode": "direct"}, 8),
        (EVALUATES | {"max_head_offpolicyness": 2, "max_concurrent_rollouts": 12}, 8),
        (EVALUATES | FILTERS, 3),
    ],
)
def test_a_solved_task_ends_with_its_final_model(tmp_path, settings, last_step):
    scene, run = plateau_at(tmp_path, 1.0, settings)
    ending = command(run)
    assert (ending.status, scene.broken) == (Exit.DONE, {})
    assert ending.outcome.notes[0].startswith(f"the task is solved after {last_step} steps: the reward is 1,")
    assert (run.root / "final/model.safetensors").read_text() == str(last_step)
    if settings:
        assert read_curve(run.root / "eval.jsonl")[-1]["version"] == last_step


def test_a_solved_run_can_be_extended(tmp_path):
    scene, run = plateau_at(tmp_path, 1.0)
    command(run)
    scene.job.set({"total_steps": 31, "executor.trainer.grpo.max_empty_batches": 99}).write(tmp_path)
    assert command(run).status is Exit.DONE
    assert (run.root / "final/model.safetensors").read_text() == "31"


@pytest.mark.parametrize("reward", [0.0, 0.5])
@pytest.mark.parametrize(("settings", "why"), [({}, "nothing to learn from"), (FILTERS, "dropped 12 groups")])
def test_a_model_that_is_stuck_fails_the_run_after_a_checkpoint(tmp_path, reward, settings, why):
    scene, run = plateau_at(tmp_path, reward, settings)
    ending = command(run)
    assert (ending.status, unsaved_steps(scene, run.root)) == (Exit.FAILED, [])
    assert why in ending.why
    assert len(scene.books.steps) >= 3
    assert not (run.root / "final").exists()
