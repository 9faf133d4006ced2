"""One-line messages that explain why a simulated run did not finish properly."""

from collections.abc import Iterable
from pathlib import Path

from libra.core.ids import LIVE_PLACES, EndReason, Place
from libra.core.views import ClusterView
from libra.record.directory import read_json
from sim.backend.event_loop import IDLE_LIMIT_S

FINISHED: frozenset[str] = frozenset(
    each.value for each in (EndReason.COMPLETED, EndReason.STEPS_DONE, EndReason.ESTIMATED)
)
"""The `exit_reason` values of runs that completed normally."""


def ending_problem(reason: EndReason, view: ClusterView, *, training: bool, max_sim_s: float | None) -> str:
    """Return what went wrong with a run and how to fix it, or "" if it finished with usable results.

    A run cut off by the time limit is unusable, because it did less work than the runs it is compared with.
    So is a run that dropped every trajectory.
    """
    if reason is EndReason.STALLED:
        places = _places(view) or "no trajectory is live"
        return f"the run stalled: nothing is in flight and no policy schedules the remaining work ({places})"
    if reason is EndReason.FAILED and view.failure:
        return view.failure
    if reason is EndReason.TIME_LIMIT:
        left = f" ({_places(view)})" if _places(view) else ""
        if max_sim_s is None:
            return (
                f"the run was cut off after {IDLE_LIMIT_S:g} s of simulated time without progress{left}; if it is "
                "only that slow, set sim.max_sim_s"
            )
        return (
            f"the run was cut off at sim.max_sim_s = {max_sim_s:g} s of simulated time with work left{left}: "
            "its metrics are of an unfinished run; raise sim.max_sim_s, or make the run smaller"
        )
    # Without a trainer, finished trajectories count as trained immediately.
    if not view.count(Place.TRAINED):
        what = "was trained on" if training else "finished"
        return (
            f"no trajectory {what}: {view.count(Place.DROPPED)} were dropped, so there is nothing to compare; "
            "`drop_reason` in the table trajectories of a full recording says why"
        )
    return ""


def cells_cut_off(cells: Iterable[Path]) -> list[str]:
    """Return the names of the existing run directories whose runs ended early, as on `time_limit`."""
    return [
        path.name
        for path in cells
        if (path / "manifest.json").exists()
        and read_json(path / "manifest.json")["exit_reason"] not in FINISHED
    ]


def cut_off_message(names: list[str], num_cells: int) -> str:
    """Return the warning that some of a sweep's simulations hit the simulated time limit."""
    return (
        f"{len(names)} of {num_cells} cells were cut off at sim.max_sim_s and are in no mean "
        f"(the first: {names[0]}); raise sim.max_sim_s"
    )


def _places(view: ClusterView) -> str:
    return ", ".join(f"{view.count(place)} {place}" for place in LIVE_PLACES if view.count(place))
