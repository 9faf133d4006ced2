"""A healthy engine stays in service, and a faulty one costs no trajectory."""

from tests.support.whole_system.faults import ENGINE_FAULTS, HARMLESS

_CAUSES = {
    "PROMPT_TOO_LONG": {"long_prompt"},
    "ENGINE_ERROR": {*ENGINE_FAULTS, "bad_prompt"},
    "TIMEOUT": {"slow", "silent", "hangs", "stalls"},
    "REPLICA_LOST": {*ENGINE_FAULTS, "trainer_dies"} - HARMLESS,
}
"""For each kind of failure that counts against a trajectory, the faults that can cause it."""


def check_engines(scene, books, record):
    """Check an attempt that was not killed."""
    _check_cuts(scene, books, record)
    _check_failures(scene, record)
    num_lost = len(record.events_of("ReplicaLost"))
    # A slow engine may send nothing for as long as a job's limit on a request.
    harmless = HARMLESS - {"slow"} if scene.job.get("executor.engines.request_timeout_s") else HARMLESS
    num_faults = sum(each not in harmless for each in books.engine_faults)
    if "trainer_dies" not in scene.happened:  # An engine that was receiving its weights has no whole version.
        scene.require(num_lost <= num_faults, "a healthy engine is given up", num_lost, books.engine_faults)
    # A turn may have killed an engine that died, and one engine alone cannot show whose fault a refusal is.
    if {"dies", "hangs", "load_fails", "refuses_long"}.isdisjoint(books.engine_faults) or _is_clear(
        books, record
    ):
        for row in record.trajectories:
            if row.drop_reason == "too_many_failures" and "trainer_dies" not in scene.happened:
                scene.require(scene.job.is_bad(row.prompt_id), "an engine's fault costs a trajectory", row)


def _check_failures(scene, record):
    """A turn or an action fails only if a fault explains it."""
    faults = {*scene.happened, *scene.job.episode_faults}
    for event in record.events_of("TurnFailed"):
        is_explained = event.kind.name not in _CAUSES or _CAUSES[event.kind.name] & faults
        scene.require(is_explained, "a turn fails without a cause", event)
    for event in record.events_of("ActionFailed"):
        is_stopped_by_plan = event.kind.name == "ABORTED" and scene.job.get("global_resource_planner")
        is_unsupported = "only between equal TP sizes" in event.message
        may_fail = is_stopped_by_plan or is_unsupported or (faults and event.kind.name != "REFUSED")
        scene.require(may_fail, "an action fails without a cause", event)


def _check_cuts(scene, books, record):
    """The driver closes a healthy engine's stream only at a request's time limit, or when the run ends."""
    job = scene.job
    may_be_quiet = not {"silent", "hangs", "stalls"}.isdisjoint(books.engine_faults)
    if may_be_quiet or job.get("executor.engines.request_timeout_s") or job.get("global_resource_planner"):
        return
    lost = {each.replica_id for each in record.events_of("ReplicaLost")}
    for request in books.requests:
        if request.cut_s and request.replica_id not in lost:
            is_at_end = all(step.started_s <= request.cut_s for step in books.steps)
            scene.require(is_at_end, "a healthy stream is cut", request)


def _is_clear(books, record):
    """Return whether one engine rejected long contexts, and a healthy one was awake beside it throughout."""
    first = record.run.manifest["config"]
    has_others = len({each.replica_id for each in books.requests}) > 1
    return books.engine_faults == ["refuses_long"] and has_others and not first["colocate"]
