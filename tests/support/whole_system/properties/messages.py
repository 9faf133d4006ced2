"""A warning appears only if the job gives it a cause, and some causes must be warned of."""

import itertools
import re
from collections import Counter, defaultdict

from tests.support.whole_system import tokens
from tests.support.whole_system.faults import ENGINE_FAULTS

_EPISODE_FAILURES = {
    "reset_fails",
    "start_fails",
    "tool_fails",
    "grader_fails",
    "grader_hangs",
    "grader_is_flaky",
    "node_lost",
}
_ENOUGH_COPIES, _SURE_TOKENS = 3, 12
_RETRY_S = 2.0
"""How long Libra may retry a transfer before it reports the error. The run or the engine can be stopped meanwhile."""
_CAUSES = {
    "no prediction": set(),
    "began as copies": {"copies"},
    "log-probs differ": {"gap_jumps"},
    "s to load weights, where its median": {"load_is_slow"},
    "of the gain is confirmed": {"gain_lost"},
    "was not checked": set(),
    "no step changed a weight": {"no_signal"},
    "speculation does not pay": {"speculation"},
    "the training data changed": set(),
    "showed different first prompts": set(),
    "cannot be continued exactly": set(),
    "made its episode fail": set(),
    "a tool failed": {"outage", "tool_hangs"},
    "episodes have been failing": set(),
    "waiting for a service": {*_EPISODE_FAILURES, "outage", "tool_hangs"},
    "evaluation tasks are also training tasks": set(),
    "cannot be shared in memory": {"worker_fails"},
    "did not end within": set(),
    "an episode failed and was dropped": _EPISODE_FAILURES,
    "skipped as too long": {"long_prompt"},
    "a turn failed": {*ENGINE_FAULTS, "bad_prompt"} - {"load_is_slow"},
    "a turn broke off": {*ENGINE_FAULTS},
    "it has sent no token": {"silent", "hangs", "stalls"},
    "weight sync failed": {"load_fails", "worker_fails", "publish_fails", "trainer_dies"},
}
"""For a part of each warning, the faults that can cause it. Many warn of what the mocks never do."""


def check_endings(scene, endings):
    """A run ends for lack of a signal exactly if `max_empty_batches` steps in a row had none.

    An engine that ignores the trial adapter ends the run too.
    """
    most = scene.job.get("executor.trainer.grpo.max_empty_batches")
    signals = ["".join(str(int(step.has_signal)) for step in books.steps) for books in scene.attempts]
    is_rejected = any(each and "does not apply an adapter" in each.why for each in endings)
    is_ignored = "adapter_ignored" in scene.struck
    is_cut_short = is_ignored and (
        "kill" in scene.happened
        or "dies" in scene.attempts[1].engine_faults
        or (
            {"interrupt", "interrupt_twice", "preemption"} & set(scene.happened)
            and not scene.attempts[1].requests
        )
    )
    scene.require(is_rejected == is_ignored or is_cut_short, "the adapter probe is misjudged")
    whys = [each.why for each in endings if each and "nothing to learn from" in each.why]
    scene.require(
        all("all rewards were equal" in each for each in whys), "a run ends for a wrong reason", whys
    )
    percents = [int(each) for each in re.findall(r"(\d+)% of the turns were cut off", " ".join(whys))]
    scene.require(all(each >= 50 for each in percents), "a run blames turns that were not cut off", whys)
    scene.require(
        not whys or any("0" * most in each for each in signals), "a run ends although it has a signal"
    )
    scene.require(
        not any(re.search(f"0{{{most}}}.", each) for each in signals), "a run goes on without a signal"
    )


def check_drops(scene, record, said):
    """An attempt's summary counts its dropped trajectories, and the first failed episode is warned of."""
    drops = Counter(row.drop_reason for row in record.trajectories if row.place == "dropped")
    for reason in drops.keys() - {
        "skipped",
        "prompt_too_long",
    }:  # The record and the summary differ on these.
        is_shown = re.search(rf"dropped in this attempt:.* {drops[reason]:,} {reason}\b", said)
        scene.require(is_shown, "the summary has other drops than the record", drops)
    if drops["environment_failed"]:
        scene.require("was dropped (1 so far)" in said, "a missing warning: an episode failed")


def check_speculation(scene, rows, said):
    """In a run of one attempt, a speedup below 1 is warned of, and again whenever it has fallen by 0.1."""
    due, threshold = [], 1.0
    for row in rows:
        if row.get("speculation_speedup", 1.0) < threshold:
            due, threshold = [*due, str(row["version"])], row["speculation_speedup"] - 0.1
    warned = re.findall(r"warning: step (\d+): speculation does not pay", said)
    scene.require(warned == due, "the warnings of slow speculation are wrong", warned, due)


def _num_sure_copies(books):
    """Count the samples that repeat an earlier one of their group, in groups where chance cannot explain that."""
    count = 0
    for step in books.steps[:-1]:  # The last may not have been logged.
        beginnings = defaultdict(list)
        for sample in step.samples:
            beginnings[sample.group_id].append(_first_turn(sample))
        if any(len(each) < _SURE_TOKENS for turns in beginnings.values() for each in turns):
            break
        count += sum(len(turns) - len(set(turns)) for turns in beginnings.values())
    return count


def _first_turn(sample):
    after_prompt = itertools.dropwhile(lambda each: not tokens.is_generated(each), sample.tokens.tolist())
    return tuple(itertools.takewhile(tokens.is_generated, after_prompt))


def check_messages(scene, said):
    """said: all that the run printed and logged."""
    job = scene.job
    faults = {*scene.happened, *job.episode_faults}
    faults |= {"copies"} if job.samples_copies else set()
    faults |= {"speculation"} if job.get("heterogeneous_rollout.engine.speculation") else set()
    for warning, causes in _CAUSES.items():
        line = next((each for each in said.splitlines() if warning in each), "")
        scene.require(not line or causes & faults, f"a false warning: {warning}", line)
    defect = re.search(r".*((Type|Attribute|Key|Index|UnboundLocal)Error|Exception in callback).*", said)
    scene.require(not defect, "an exception of Libra's own is only logged", defect and defect[0])
    # An adapter that loses its gain in the merge is merged again in float32.
    lost_gain = "kept 50% of the gain" if job.get("trainer.lora") else "of the gain is confirmed"
    for fault, warning in (("gap_jumps", "log-probs differ"), ("gain_lost", lost_gain)):
        is_missing = fault in scene.struck and warning not in said and "kill" not in faults
        scene.require(not is_missing, f"a missing warning: {warning}")
    if any(_num_sure_copies(books) >= _ENOUGH_COPIES for books in scene.attempts if books.record):
        scene.require(job.is_playback or "began as copies" in said, "copies do not stop the run")
    for books in scene.attempts:
        for at_s, text, engine in books.errors if books.record and books.steps else ():
            is_late = at_s > books.steps[-1].started_s - _RETRY_S
            is_late |= bool(job.get("global_resource_planner")) and engine.exited_s < at_s + _RETRY_S
            scene.require(text in said or is_late, "an engine's error is not shown", text)
