"""Finds the trajectories whose tokens come from more than one weight version."""

from libra.core import events as ev
from libra.core.ids import TrajectoryId


class MixedVersions:
    """The weight versions of the running trajectories.

    Without `partial_rollout`, no replica loads weights during a trajectory. But a trajectory whose replica is
    lost or stopped continues on another, which may have other weights.
    """

    def __init__(self) -> None:
        self._versions: dict[TrajectoryId, set[int]] = {}

    def ends_mixed(self, event: ev.Event) -> bool:
        """Observe an event, and return whether it ends a trajectory that has several versions."""
        if isinstance(event, ev.TurnFinished | ev.TurnFailed) and event.output_tokens:
            self._versions.setdefault(event.trajectory_id, set()).update(
                (event.version_first, event.version_last)
            )
        elif isinstance(event, ev.TrajectoriesDropped):
            for trajectory_id in event.trajectory_ids:
                self._versions.pop(trajectory_id, None)
        elif isinstance(event, ev.TrajectoryFinished):
            return len(self._versions.pop(event.trajectory_id, ())) > 1
        return False
