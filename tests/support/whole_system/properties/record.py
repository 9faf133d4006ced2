"""The record of each attempt replays, and its derived tables have the times and counts of the mocks' books."""

from collections import defaultdict

from libra.record.reader import Run
from sim.validation.replay import replay
from tests.support.whole_system import speeds, tokens

_FAILED_ENDINGS = {"tool_fails": "failed", "grader_fails": "no_verdict", "node_lost": "node_lost"}


class Record:
    """The tables of one attempt, as lists of rows."""

    def __init__(self, path):
        self.run = Run.open(path)
        self.trajectories = _rows(self.run.trajectories)
        self.events = [step.event for step in self.run.steps()]

    def events_of(self, name):
        return [each for each in self.events if type(each).__name__ == name]

    @property
    def trained(self):
        return [row for row in self.trajectories if row.place == "trained"]


def _rows(table):
    return list(table.itertuples(index=False))


def check_replay(scene, path):
    difference = replay(path).difference
    scene.require(not difference, "a record does not replay", path, difference)


def check_tables(scene, books, record):
    """Check the record of an attempt that was not killed."""
    attempts = _rows(record.run.turns)
    turns = [row for row in attempts if row.status == "finished"]
    _check_unfinished_turns(scene, books, [row for row in attempts if row.status != "finished"])
    _check_turns(scene, books, turns)
    _check_samples(scene, books, record)
    _check_steps(scene, books, _rows(record.run.train_steps))
    for event in record.events_of("PlanReady"):
        scene.require_close(event.solve_s, speeds.SOLVE_S, "PlanReady.solve_s")
    for event in record.events_of("ReplicaReady"):
        limit = scene.job.get("heterogeneous_rollout.engine.max_num_seqs", event.max_num_seqs)
        scene.require(event.max_num_seqs == limit, "ReplicaReady.max_num_seqs is wrong", event)
    if not scene.job.is_playback:
        _check_episodes(scene, books, record, turns)
        _check_endings(scene, books, record)


def _check_turns(scene, books, turns):
    last_requests = {(each.trajectory_id, each.turn): each for each in books.requests}
    for row in turns:
        request = last_requests[row.trajectory_id, row.turn]
        versions = request.versions[:1] if request.completes_stop else request.versions
        expected = {
            "replica_id": request.replica_id,
            "prompt_tokens": request.prompt_tokens,
            "output_tokens": len(versions),
            "version_token_sum": sum(versions),
            "submitted_s": request.received_s - books.zero_s,
            "first_token_s": request.first_token_s - books.zero_s,
            "finished_s": request.finished_s - books.zero_s,
        }
        if scene.job.reports_queue_time:
            expected["started_s"] = request.started_s - books.zero_s
        elif not (request.waited_for_pause or books.engine_faults):
            _check_estimated_start(scene, books, request, row)
        _compare(scene, "turns", row, expected)
        _check_recomputation(scene, books, request, row)


def _check_estimated_start(scene, books, request, row):
    """The driver mirrors the queue without evaluation and trial turns, and does not know when a step ends."""
    started_s = row.started_s + books.zero_s
    if not (scene.job.get("executor.evaluation") or request.waited_for_trial):
        error_s = abs(request.started_s - started_s)
        is_close = error_s < speeds.engine_step_s(request.replica_id) + 1e-4
        scene.require(is_close, "turns.started_s is off by more than a step", error_s, row)
    if "bad_prompt" not in scene.job.episode_faults:  # A failed turn keeps its place while it is replayed.
        scene.require(started_s < request.started_s + 1e-4, "turns.started_s is after the real start", row)


def _check_recomputation(scene, books, request, row):
    """Each weight load under a turn computes its prompt again, and at most all its output."""
    last_s = request.finished_s + speeds.LOAD_S + 1e-4  # A turn can end in the step that a pause waits for.
    num_loads = sum(request.received_s < at_s <= last_s for _, _, at_s in books.loads)
    least = 0 if scene.job.get("executor.evaluation") or books.engine_faults else request.num_cache_resets
    scene.require(
        least <= row.num_preemptions <= num_loads or books.engine_faults,
        "turns.num_preemptions is wrong",
        row,
    )
    surplus = row.recomputed_tokens - row.num_preemptions * row.prompt_tokens
    scene.require(
        0 <= surplus <= row.num_preemptions * row.output_tokens, "turns.recomputed_tokens is wrong", row
    )


def _check_unfinished_turns(scene, books, turns):
    """An attempt that ended early has the times of its request too."""
    requests = {
        (each.trajectory_id, each.turn, each.prompt_tokens): each
        for each in books.requests
        if each.first_token_s
    }
    for row in turns:
        if row.output_tokens and (request := requests.get((row.trajectory_id, row.turn, row.prompt_tokens))):
            expected = {"first_token_s": request.first_token_s - books.zero_s}
            if scene.job.reports_queue_time:
                expected["started_s"] = request.started_s - books.zero_s
            _compare(scene, "turns", row, expected)


def _check_samples(scene, books, record):
    samples = {each.trajectory_id: (step.version, each) for step in books.steps for each in step.samples}
    for row in record.trained:
        version, sample = samples[row.trajectory_id]
        scene.require(row.train_step == version, "trajectories.train_step is wrong", row)
        scene.require(row.forked_tokens == 0, "trajectories.forked_tokens is wrong", row)
        if not scene.job.get("executor.overlong.penalty"):
            scene.require_close(row.reward, sample.reward, "trajectories.reward")
        if num_trained := int(sample.loss_mask.sum()):
            before_actions = row.output_tokens - row.after_action_tokens
            scene.require_close(
                before_actions, num_trained, "trajectories.output_tokens less those after actions"
            )
        environment = scene.job.get("workload.environment")
        if not environment.get("reads_actions") or environment.get("stops_at_actions"):
            scene.require(row.after_action_tokens == 0, "trajectories.after_action_tokens is not 0", row)


def _check_steps(scene, books, rows):
    steps, previous_end_s = {each.version: each for each in books.steps}, 0.0
    for row in rows:
        step = steps[row.version]
        expected = {
            "num_trajectories": len(step.samples),
            "num_groups": len({each.group_id for each in step.samples}),
            "num_tokens": sum(len(each.tokens) for each in step.samples),
            "started_s": step.started_s - books.zero_s,
            "rollout_wait_s": step.started_s - books.zero_s - previous_end_s,
        }
        if not (
            scene.job.get("executor.evaluation.interval_steps") or books.saved
        ):  # Both hold up a step's end.
            expected["finished_s"] = step.finished_s - books.zero_s
        _compare(scene, "train_steps", row, expected)
        ends_s = [at_s - books.zero_s for _, version, at_s in books.loads if version == row.version]
        if row.num_loads and not books.engine_faults:
            is_known = any(abs(row.load_last_s - each) < 1e-4 for each in ends_s)
            scene.require(is_known, "train_steps.load_last_s is the end of no load", row.load_last_s, ends_s)
        previous_end_s = row.finished_s


def _check_episodes(scene, books, record, turns):
    entries, turns_of = _entries_by_trajectory(books, record), defaultdict(dict)
    for row in turns:
        turns_of[row.trajectory_id][row.turn] = row
    for row in record.trained:
        entry = entries[row.trajectory_id]
        if entry.is_disturbed:
            continue
        works = [*entry.calls, entry.reward]
        expected = {
            "prompt_tokens": len(scene.job.prompt_text(entry.prompt)),
            "num_turns": len(works),
            "start_latency_s": entry.start.own_s,
            "in_tools_s": sum(each.own_s for each in entry.calls),
            "finished_s": entry.reward.ended_s - books.zero_s,
        }
        if not scene.job.get("start_ahead.enabled"):
            expected["started_s"] = entry.start.ended_s - books.zero_s
            expected["starting_s"] = entry.start.own_s
            expected["slot_wait_s"] = sum(each.waited_s for each in (entry.start, *entry.calls))
            if scene.job.get("drain_interval") and scene.job.get("executor.evaluation.interval_steps"):
                # A started episode may wait for the evaluation of drained engines, which counts as a wait.
                held_s = max(0.0, row.started_s - expected["started_s"])
                expected["started_s"] += held_s
                expected["slot_wait_s"] += held_s
        if not scene.job.get("workload.environment.has_judge"):
            expected |= {"in_reward_s": entry.reward.own_s, "reward_wait_s": entry.reward.waited_s}
            if not scene.job.get("start_ahead.enabled"):
                expected["life_s"] = entry.reward.ended_s - entry.start.asked_s
        _compare(scene, "trajectories", row, expected)
        for number, work in enumerate(works):
            expected = {"tool_latency_s": work.own_s, "slot_wait_s": work.waited_s}
            _compare(scene, "turns", turns_of[row.trajectory_id][number], expected)


def _check_endings(scene, books, record):
    """Each episode has the ending that the environment saw, and `executor.overlong` acts on that ending."""
    job, entries = scene.job, _entries_by_trajectory(books, record)
    for event in record.events_of("TrajectoryFinished"):
        if expected := _FAILED_ENDINGS.get(entries[event.trajectory_id].failure):
            scene.require(event.ending == expected, "a failed episode has another ending", event, expected)
    samples = {each.trajectory_id: each for step in books.steps for each in step.samples}
    overlong = job.get("executor.overlong", {})
    for row in record.trained:
        entry, sample = entries[row.trajectory_id], samples[row.trajectory_id]
        if tokens.is_complete(entry.turns[-1]):
            ending = "answer"
        else:
            has_room = entry.turns[-1] and len(sample.tokens) < job.get("heterogeneous_rollout.max_model_len")
            ending = "tokens" if has_room else "context"
        scene.require(row.ending == ending, "trajectories.ending is wrong", row, ending)
        is_masked = (overlong.get("mask") and ending != "answer") or ending in overlong.get(
            "mask_endings", ()
        )
        scene.require(sample.loss_mask.any() != is_masked, "executor.overlong masks other samples", row)
        if ending != "answer":
            scene.require_close(
                row.reward - sample.reward, overlong.get("penalty", 0), "a length penalty", row
            )


def _entries_by_trajectory(books, record):
    """Match the arrivals of each sample of a prompt with its resets, which have the same order."""
    waiting = defaultdict(list)
    for entry in books.episodes:
        if not entry.is_held_out:
            waiting[entry.prompt, entry.sample].append(entry)
    arrivals = record.events_of("TrajectoryArrived")
    return {each.trajectory_id: waiting[each.prompt_id, each.sample_index].pop(0) for each in arrivals}


def _compare(scene, table, row, expected):
    for column, value in expected.items():
        scene.require_close(getattr(row, column), value, f"{table}.{column}", row)
