"""What a reward function that raises does to evaluations, to the best model, and to its group's advantages."""

import itertools
import json

import pytest

from executor.trainer.batch import plan_step
from libra.record.learning import read_curve
from sim.validation.replay import replay
from tests.support.scripted import read_rows, train, write_rows

REWARD = "def score(response, answer, wrong=0):\n    return 1 if int(response) == int(answer) else wrong\n"
BEST = ("executor.checkpoint.keep_best=true", "executor.evaluation={interval_steps: 1, data_path: val.jsonl}")
RIGHT, WRONG, RAISES = "7", "8", "seven or so"


def task_in(folder, reward=REWARD, **settings):
    write_rows(folder / "train.jsonl", [{"prompt": f"Train {i}?", "answer": "7"} for i in range(10)])
    held_out = [{"prompt": f"Held {i}?", "answer": "7", "data_source": "ab"[i // 5]} for i in range(10)]
    write_rows(folder / "val.jsonl", held_out)
    (folder / "reward.py").write_text(reward)
    task = {"kind": "dataset", "data_path": "train.jsonl", "reward_function": "reward.py:score"}
    return task | {"reward_concurrency": 1, **settings}


def evaluate(folder, solved_and_rest, **settings):
    """Run up to the last of these steps, each of which solves so many tasks and says one thing to the rest."""
    coin = itertools.cycle("78")

    def script(prompt, turn):
        if "Held" not in prompt:
            return next(coin)
        solved, rest = solved_and_rest[len(read_curve(folder / "run/eval.jsonl"))]
        return RIGHT if int(prompt.split("Held ")[1][0]) < solved else rest

    steps = f"total_steps={len(solved_and_rest) - 1}"
    run = train(folder, task_in(folder, **settings), script, steps, *BEST, "executor.outage_limit_s=2")
    assert run.outcome.error is None
    (best,) = (run.root / "checkpoints").glob("best-*")
    return run, read_rows(run.root / "eval.jsonl"), best


def test_a_step_that_breaks_the_grader_is_not_the_best(tmp_path, capsys):
    run, rows, best = evaluate(tmp_path, [(4, WRONG), (8, WRONG), (6, RAISES)])
    assert best.name == "best-000001"
    figures = [(row["reward_mean"], row["num_tasks"], row["num_failed"]) for row in rows]
    assert figures == [(0.4, 10, 0), (0.8, 10, 0), (0.6, 10, 4)]
    by_source = {
        name: (each["reward_mean"], each["num_failed"]) for name, each in rows[-1]["sources"].items()
    }
    assert by_source == {"a": (1, 0), "b": (0.2, 4)}
    printed = capsys.readouterr().err
    assert "on 10 tasks (4 failed episodes count as 0) | a 1.000, b 0.200 (4 failed) |" in printed
    assert "an episode failed, and is tried again: " in printed
    assert "ValueError: invalid literal for int()" in printed
    assert "reward.py:2" in printed
    assert any("0.600 at step 2 (4 failed episodes count as 0)" in line for line in run.said)


def test_a_failure_counts_as_the_lowest_reward_that_an_evaluation_has_seen(tmp_path):
    run, rows, best = evaluate(tmp_path, [(4, WRONG), (6, RAISES)], reward_kwargs={"wrong": -1})
    assert [row["reward_mean"] for row in rows] == [-0.2, 0.2]
    assert (
        f"best model (step 1, evaluation reward 0.200, in which 4 failed episodes count as -1): {best}"
        in run.said
    )


def test_reward_on_error_keeps_its_meaning_in_an_evaluation(tmp_path):
    _, rows, _ = evaluate(tmp_path, [(4, WRONG), (6, RAISES)], reward_on_error=0.25)
    assert (rows[-1]["reward_mean"], rows[-1]["num_failed"]) == (0.7, 0)


def test_a_best_model_whose_failures_were_left_out_gives_way_after_a_resume(tmp_path):
    steps = [(4, WRONG), (6, RAISES)]
    _, _, best = evaluate(tmp_path, steps)
    row = json.loads((best / "evaluation.json").read_text()) | {"reward_mean": 1.0, "num_tasks": 6}
    del row["unsolved_reward"]
    (best / "evaluation.json").write_text(json.dumps(row) + "\n")
    assert evaluate(tmp_path, [*steps, (5, WRONG)])[2].name == "best-000001"
    assert evaluate(tmp_path, [*steps, (5, WRONG), (7, WRONG)])[2].name == "best-000003"


def advantages(folder, answers, *sets, estimator="grpo", **settings):
    said = itertools.chain(answers, itertools.cycle([RIGHT, WRONG]))
    task = task_in(folder, reward_on_error=0, **settings)
    sizes = [f"{key}={len(answers)}" for key in ("batch_size", "n_samples", "max_concurrent_rollouts")]
    run = train(folder, task, lambda prompt, turn: next(said), *sizes, *sets)
    options = {"normalize_std": True, "aggregation": "token_mean", "max_length_tokens": 4096}
    return run, sorted(plan_step(run.trainer.batches[1], advantage=estimator, **options).advantages)


MASK = "executor.overlong.mask_endings=[no_verdict]"


@pytest.mark.parametrize(
    ("estimator", "expected"), [("grpo", [-1, 1]), ("rloo", [-1, 1]), ("dr_grpo", [-0.5, 0.5])]
)
def test_a_masked_placeholder_does_not_move_its_groups_baseline(tmp_path, estimator, expected):
    _, found = advantages(tmp_path, [RAISES, RIGHT, WRONG], MASK, estimator=estimator)
    assert found == pytest.approx(expected, abs=1e-5)


def test_equal_answers_beside_a_placeholder_teach_nothing_unless_it_is_trained_on(tmp_path):
    answers = [RAISES, RIGHT, RIGHT, RIGHT]
    assert advantages(tmp_path, answers, MASK)[1] == []
    (tmp_path / "unmasked").mkdir()
    assert advantages(tmp_path / "unmasked", answers)[1] == pytest.approx([-1.732, *[0.577] * 3], abs=1e-3)


def test_a_group_of_placeholders_reaches_the_trainer_masked(tmp_path):
    run, found = advantages(tmp_path, [RAISES, RAISES, RIGHT, RIGHT], MASK, "n_samples=2")
    is_trained = sorted(each.loss_mask.any() for each in run.trainer.batches[1].samples)
    assert (found, is_trained, run.outcome.error) == ([], [False, False, True, True], None)


def test_dynamic_sampling_ignores_a_masked_placeholder(tmp_path):
    run, found = advantages(tmp_path, [RAISES, RIGHT, RIGHT], MASK, "policies.training.dynamic_sampling=true")
    assert (run.steps[0]["dropped"], len(found)) == ({"equal_rewards": 3}, 3)
    assert not replay(run.outcome.attempt).difference
