"""An admission policy that changes which samples are trained, at random."""

from dataclasses import dataclass

from libra.api import (
    Admission,
    AdmissionConfig,
    DropReason,
    DropTrajectory,
    Place,
    PromptsFetched,
    RequeueGroup,
    SkipGroup,
    TurnFinished,
)


@dataclass(frozen=True)
class DisturbsConfig(AdmissionConfig):
    max_actions: int = 4


class Disturbs(Admission):
    """Skips prompts as they arrive. When a turn ends, it may drop a generating trajectory or requeue its group."""

    ignores = frozenset()

    def __init__(self, config: DisturbsConfig, rng):
        super().__init__(config, rng)
        self.rng, self.actions_left = rng, config.max_actions

    def on_event(self, now, event, view):
        if self.actions_left and self.rng.random() < 0.5:
            for action in self.choices(event, view)[:1]:
                self.actions_left -= 1
                yield action
        yield from super().on_event(now, event, view)

    def choices(self, event, view):
        if isinstance(event, PromptsFetched):
            return [
                SkipGroup(each.group_id, "at random") for each in view.groups.values() if not each.num_started
            ]
        if not isinstance(event, TurnFinished):
            return []
        busy = [each for each in view.trajectories.values() if each.place is Place.GENERATING]
        if self.rng.random() < 0.5:
            return [RequeueGroup(each.group_id, "at random") for each in busy]
        return [DropTrajectory(each.trajectory_id, DropReason.SURPLUS, "at random") for each in busy]
