"""Evaluations come when they are due, play all tasks on the weights that they name, and keep the best weights."""

import re
from collections import Counter
from statistics import fmean

from libra.record.learning import read_curve
from tests.support.whole_system import speeds
from tests.support.whole_system.environment import held_out_reward

_MAX_LOAD_WAIT_S = 2.0


def check_evaluations(scene, root, last_version, said):
    job, rows = scene.job, read_curve(root / "eval.jsonl")
    versions = [row["version"] for row in rows]
    is_ordered = versions == sorted(set(versions)) and versions[-1:] == [last_version]
    scene.require(is_ordered, "eval.jsonl is out of order", versions)
    for row in rows:
        _check_row(scene, row)
        _check_against_books(scene, row)
    if len(rows) > 1:
        ends = ", ".join(
            f"{row['reward_mean']:.3f} at step {row['version']}.*" for row in (rows[0], rows[-1])
        )
        scene.require(
            re.search(f"evaluation reward: {ends}", said), "the summary lacks the evaluations", ends
        )
    if not scene.happened:
        due = _due(job, sorted({version for _, version, _ in scene.books.loads}), last_version)
        scene.require(versions == due, "other steps are evaluated than are due", versions, due)
    if job.get("executor.checkpoint.keep_best"):
        _check_best(scene, root, rows)


def _due(job, loaded, last_version):
    """Return the first and last version, and the first that an engine has loaded in each interval."""
    due, interval = [0], job.get("executor.evaluation.interval_steps") or last_version
    for version in loaded:
        if version // interval > due[-1] // interval:
            due.append(version)
    return sorted({*due, last_version})


def _check_row(scene, row):
    job = scene.job
    num_tasks = job.get("executor.evaluation.max_tasks") * (2 if job.mix else 1)
    if not job.episode_faults and "refuses_long" not in scene.happened:  # The other engines may be down then.
        scene.require(not row["num_failed"], "an engine's fault leaves episodes out of an evaluation", row)
        scene.require(not row["num_too_long"], "an evaluation counts prompts as too long", row)
        num_episodes = num_tasks * job.get("executor.evaluation.n_samples", 1)
        scene.require(sum(row["endings"].values()) == num_episodes, "an evaluation lacks episodes", row)
    if not row["num_too_long"]:
        scene.require(row["num_tasks"] == num_tasks, "an evaluation leaves tasks out", row)
        solved = 1 - row["num_failed"] / (num_tasks * job.get("executor.evaluation.n_samples", 1))
        expected = solved * held_out_reward(row["version"]) + (1 - solved) * job.get(
            "executor.limit_reward", 0
        )
        scene.require_close(row["reward_mean"], expected, "reward_mean in eval.jsonl")
    longest_s = max(each.steps[-1].finished_s for each in scene.attempts if each.steps)
    scene.require(0 < row["duration_s"] < longest_s + 1000, "duration_s in eval.jsonl is wrong", row)


def _check_against_books(scene, row):
    """Compare a row with its episodes, if each of them was scored exactly once."""
    played = [
        (books, each)
        for books in scene.attempts
        for each in books.episodes
        if each.is_held_out and each.version == row["version"]
    ]
    if scene.job.episode_faults or row["num_failed"] or len(played) != sum(row["endings"].values()):
        return
    books, episodes = played[0][0], [each for _, each in played]
    num_turns = fmean(sum(map(bool, each.turns)) for each in episodes)
    scene.require_close(row["turns_mean"], num_turns, "turns_mean in eval.jsonl")
    sources = Counter(map(scene.job.source_of, {each.prompt for each in episodes}))
    found = {name: each["num_tasks"] for name, each in row.get("sources", {}).items()}
    scene.require(found == (sources if len(sources) > 1 else {}), "sources in eval.jsonl is wrong", found)
    if not books.engine_faults:
        span_s = max(each.reward.ended_s for each in episodes) - min(each.reset_s for each in episodes)
        is_close = -1e-4 < row["duration_s"] - span_s < _MAX_LOAD_WAIT_S + speeds.JUDGE_S * row["num_tasks"]
        scene.require(is_close, "duration_s in eval.jsonl is wrong", row, span_s)


def _check_best(scene, root, rows):
    kept = {
        path.name: int((path / "model.safetensors").read_text()) for path in root.glob("checkpoints/best-*")
    }
    is_named_right = all(name == f"best-{version:06d}" for name, version in kept.items())
    scene.require(is_named_right, "best/ has other weights than it says", kept)
    scene.require(len(kept) == 1, "not exactly one best model is kept", kept)
    if kept:
        means = {row["version"]: row["reward_mean"] for row in rows if row["version"]}
        # A resume repeats steps, and the best of an earlier attempt may since have been evaluated with failures.
        is_best = held_out_reward(max(kept.values())) >= max(means.values()) - 1e-9
        is_best &= len(scene.attempts) > 1 or means[max(kept.values())] == max(means.values())
        scene.require(is_best, "the best weights are not kept", kept, means)
