"""A warning appears only if the job gives it a cause, and some causes must be warned of."""

from tests.support.whole_system.faults import ENGINE_FAULTS

_EPISODE_FAILURES = {"reset_fails", "start_fails", "tool_fails", "grader_fails", "grader_hangs", "node_lost"}
_CAUSES = {
    "no prediction": set(),
    "began as copies": set(),
    "log-probs differ": {"gap_jumps"},
    "s to load weights, where its median": set(),
    "of the gain is confirmed": {"gain_lost"},
    "was not checked": set(),
    "no step changed a weight": set(),
    "showed different first prompts": set(),
    "cannot be continued exactly": set(),
    "running into a limit can pay": set(),
    "are also training tasks": set(),
    "cannot be shared in memory": set(),
    "did not end within": set(),
    "an episode failed and was dropped": _EPISODE_FAILURES,
    "skipped as too long": {"long_prompt"},
    "a turn failed": {*ENGINE_FAULTS, "bad_prompt"},
    "a turn broke off": {*ENGINE_FAULTS},
    "weight sync failed": {"load_fails", "publish_fails", "trainer_dies"},
}
"""For a part of each warning, the faults that can cause it. Many warn of what the mocks never do."""


def check_messages(scene, said):
    """said: all that the run printed and logged."""
    job = scene.job
    faults = {*scene.happened, *job.episode_faults}
    for warning, causes in _CAUSES.items():
        line = next((each for each in said.splitlines() if warning in each), "")
        scene.require(not line or causes & faults, f"a false warning: {warning}", line)
    for fault, warning in (("gap_jumps", "log-probs differ"), ("gain_lost", "of the gain is confirmed")):
        is_missing = fault in scene.struck and warning not in said and "kill" not in faults
        scene.require(not is_missing, f"a missing warning: {warning}")
    has_slow_resets = job.get("workload.environment.async_reset") and not job.get("start_ahead.enabled")
    is_due = bool(has_slow_resets and not job.is_playback)
    scene.require(("async reset" in said) == is_due, "the warning of an async reset is missing or false")
