"""A finished run's folder tells what the trainer really did: no prompt is lost, and the logs match the books."""

import dataclasses
import json
from collections import Counter
from statistics import fmean

from executor.storage.plan_file import PlanFile
from libra.record.learning import read_curve
from tests.support.whole_system import speeds, tokens
from tests.support.whole_system.trainer import WEIGHTS_FILE


def trained_batches(root):
    """Return the size of each group of each step, from the weights in the last checkpoint."""
    return json.loads((max(root.glob("checkpoints/step-*")) / "trainer" / WEIGHTS_FILE).read_text())


def check_folder(scene, root, records):
    """records: of the attempts that were not killed."""
    job, trained, rows = scene.job, trained_batches(root), read_curve(root / "steps.jsonl")
    steps = {step.version: (books, step) for books in scene.attempts for step in books.steps}
    scene.require(
        len(trained) == job.get("total_steps") or job.get("workload.max_prompts"), "the run ends early"
    )
    num_groups = job.get("batch_size") // job.get("n_samples")
    scene.require(all(len(each) == num_groups for each in trained[:-1]), "a step lacks groups", trained)
    logged = [sorted(map(str, row["prompts"])) for row in rows]
    scene.require(
        logged == [sorted(each) for each in trained], "steps.jsonl differs from the weights", logged
    )
    for row in rows:
        _check_step_row(scene, row, *steps[row["version"]])
        _check_samples_file(scene, root, steps[row["version"]][1])
    _check_final_model(scene, root, len(trained))
    for path in root.glob("checkpoints/step-*"):
        later = {int(each) for step in trained[int(path.name.removeprefix("step-")) :] for each in step}
        scene.require(later.isdisjoint(_done_prompts(path)), "a checkpoint marks a live prompt as done", path)
    _check_due_checkpoints(scene)
    if "kill" not in scene.happened:
        _check_prompts(scene, trained, records)
        _check_progress(scene, root, trained, records)
    if any(record.events_of("TrainerResized") for record in records):
        entries = json.loads((root / "plans.json").read_text())["entries"]
        scene.require(entries, "plans.json has no entry for a change of the trainer")
    with scene.must_not_raise("reading plans.json"):
        PlanFile.read(root)
    if len(scene.attempts) == 2:  # The first holds only what happened before the run began.
        _check_only_attempt(scene, rows, records[0])


def check_plans(scene, plans):
    """Every resume has the trainer and the replicas that the run began with, unless a planner changes them."""
    if not scene.job.get("global_resource_planner"):
        for plan in plans[1:]:
            scene.require(plan.replicas == plans[0].replicas, "a resume has other replicas", plan.replicas)
            first, later = (dataclasses.asdict(each.trainer) for each in (plans[0], plan))
            changed = {key: (first[key], later[key]) for key in first if first[key] != later[key]}
            if scene.job.further_steps:  # The optimizer's schedule follows the number of steps.
                changed.pop("optimizer", None)
            scene.require(not changed, "a resume has another trainer", changed)


def _check_due_checkpoints(scene):
    """Every step that is due is saved before the next one ends."""
    interval = scene.job.get("executor.checkpoint.interval_steps")
    for books in scene.attempts if interval else ():
        due = {step.version for step in books.steps[:-1] if step.version % interval == 0}
        scene.require(due <= set(books.saved), "a due checkpoint is not written", books.saved, due)


def _check_step_row(scene, row, books, step):
    expected = {
        "num_trajectories": len(step.samples),
        "started_s": step.started_s - books.zero_s,
        "finished_s": step.finished_s - books.zero_s,
        "reward_mean": fmean(each.reward for each in step.samples) + row["length_penalty_mean"],
        "masked_fraction": fmean(not each.loss_mask.any() for each in step.samples),
        "num_mixed_groups": 0,
        "group_reward_s": speeds.JUDGE_S if scene.job.get("workload.environment.has_judge") else 0,
    }
    if scene.job.is_playback:
        del expected["num_mixed_groups"], expected["group_reward_s"]
    if "tokens_per_engine_step" in row:
        expected["tokens_per_engine_step"] = scene.job.tokens_per_step
    for name, value in expected.items():
        scene.require_close(row[name], value, f"{name} in steps.jsonl")
    if not row["masked_fraction"]:
        trained = fmean(int(each.loss_mask.sum()) for each in step.samples)
        before_actions = row["output_tokens_mean"] - row["after_action_tokens_mean"]
        scene.require_close(before_actions, trained, "output_tokens_mean less the tokens after actions")
    # A stop token does not name its weights, but it is never older than the word before it.
    oldest = step.version - 1 - min(tokens.versions_in(step.samples))
    scene.require(0 <= row["staleness_mean"] <= oldest, "staleness_mean in steps.jsonl is wrong", row)


def _check_samples_file(scene, root, step):
    path = root / f"samples/train-{step.version:06d}.jsonl"
    texts = {tokens.Tokenizer().decode(each.tokens.tolist()) for each in step.samples}
    rows = [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []
    if count := scene.job.get("executor.logging.samples"):
        scene.require(len(rows) == min(count, len(step.samples)), "samples/ lacks episodes of a step", path)
    for row in rows:
        text = "".join(turn["input"] + turn["output"] for turn in row["turns"])
        scene.require(text in texts, "samples/ has a text that was not trained on", text)


def _check_final_model(scene, root, version):
    scene.require(int((root / "final/model.safetensors").read_text()) == version, "final/ has other weights")
    check = json.loads((root / "final/check_results.json").read_text())
    is_confirmed = round(check["gain_kept"], 6) in (1, 0.5 if "gain_lost" in scene.struck else 1)
    is_confirmed &= check["gain_kept_stderr"] < 1e-6
    scene.require(is_confirmed, "the check of final/ has another share of the gain than the model", check)


def _check_prompts(scene, trained, records):
    """A run whose prompts have run out has trained on, or dropped, each of them."""
    job = scene.job
    if len(trained) < job.get("total_steps") and "long_prompt" not in job.episode_faults:
        rows = [row for record in records for row in record.trajectories]
        known = {str(row.group_id) for row in rows if row.drop_reason not in (None, "requeued")}.union(
            *trained
        )
        wanted = set(map(str, range(job.get("workload.max_prompts", 0))))
        if job.mix:  # The source that ends first has had all its prompts.
            of_sources = [{str(2 * int(each) + source) for each in wanted} for source in (0, 1)]
            wanted = min(of_sources, key=lambda own: len(own - known)) | (known & set.union(*of_sources))
        scene.require(known == wanted, "a prompt is lost, or beyond max_prompts", sorted(known ^ wanted))


def _check_progress(scene, root, trained, records):
    """The last checkpoint marks a prompt as done only if it was trained on, or all its samples were dropped."""
    done = _done_prompts(max(root.glob("checkpoints/step-*")))
    gone = {int(each) for step in trained for each in step}
    scene.require(gone <= done, "a resume would train on a prompt again", gone - done)
    for record in records:
        alive = {row.group_id for row in record.trajectories if not row.drop_reason}
        gone |= {row.group_id for row in record.trajectories} - alive
    if "long_prompt" not in scene.job.episode_faults:  # Those are skipped without a row.
        scene.require(done <= gone, "a resume would skip a prompt", done - gone)


def _done_prompts(checkpoint):
    progress = json.loads((checkpoint / "progress.json").read_text())
    marks = progress.get("source_marks", [progress["watermark"]])
    return set(progress["beyond"]).union(
        *(range(first, mark, len(marks)) for first, mark in enumerate(marks))
    )


def _check_only_attempt(scene, rows, record):
    last, interval = len(rows), scene.job.get("executor.checkpoint.interval_steps")
    if not scene.job.get("global_resource_planner"):  # A trainer that changes its layout saves too.
        due = [each for each in range(1, last + 1) if each == last or (interval and each % interval == 0)]
        scene.require(scene.books.saved == due, "checkpoints are of other steps", scene.books.saved, due)
    logged = sum((Counter(row["dropped"]) for row in rows), Counter())
    recorded = Counter(row.drop_reason for row in record.trajectories if row.place == "dropped")
    logged.pop("prompt_too_long", None)  # The record has no prompt that was skipped when it was fetched.
    scene.require(logged <= recorded, "steps.jsonl counts drops that did not happen", logged, recorded)
    failed = [row for row in record.trajectories if row.drop_reason == "environment_failed"]
    num_early = sum(row.finished_s < rows[-1]["started_s"] - 10 for row in failed)
    if not scene.job.get("workload.environment.has_judge"):
        scene.require(logged["environment_failed"] >= num_early, "steps.jsonl leaves out drops", logged)
    for row in rows:
        mean = row["rollout_reward_mean"]
        scene.require(mean is None or 0 <= mean <= 1.01, "rollout_reward_mean is wrong", mean)
    scene.require(rows[0]["rollout_reward_mean"] is not None, "rollout_reward_mean is missing")
