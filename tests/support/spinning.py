"""Admission policies that stop making progress after some train steps, and some that only seem to."""

from libra import api


class Turns(api.Admission):
    """Behaves until the trainer has made two steps, and then does `instead`."""

    ignores = frozenset()
    from_step = 2

    def __init__(self, config: api.AdmissionConfig, rng):
        super().__init__(config, rng)
        self.rng = rng

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def on_event(self, now, event, view):
        if view.trainer.version < self.from_step:
            return self.usual(now, event, view)
        return self.instead(now, event, view)

    def usual(self, now, event, view):
        return super().on_event(now, event, view)


def is_whole_group(event):
    return isinstance(event, api.TrajectoryArrived) and event.sample_index == event.group_size - 1


class SkipsAll(Turns):
    def instead(self, now, event, view):
        if is_whole_group(event) and self.skips(event):
            yield api.SkipGroup(event.group_id, "solved")
        yield from self.usual(now, event, view)

    def skips(self, event):
        return True


class SkipsMost(SkipsAll):
    share = 0.9

    def skips(self, event):
        return self.rng.random() < self.share


class SkipsSolved(SkipsAll):
    from_step = 0

    def __init__(self, config: api.AdmissionConfig, rng):
        super().__init__(config, rng)
        self.solved = set()

    def on_event(self, now, event, view):
        done = isinstance(event, api.TrajectoryFinished) and view.trajectories.get(event.trajectory_id)
        if done and event.reward > 0.2:
            self.solved.add(done.prompt_id)
        return super().on_event(now, event, view)

    def skips(self, event):
        return event.prompt_id in self.solved


class RequeuesArrivals(Turns):
    def instead(self, now, event, view):
        if is_whole_group(event):
            yield api.RequeueGroup(event.group_id, "later")
        yield from self.usual(now, event, view)


class RequeuesStarted(Turns):
    def instead(self, now, event, view):
        if isinstance(event, api.TurnFinished) and (begun := view.trajectories.get(event.trajectory_id)):
            yield api.RequeueGroup(begun.group_id, "again")
        yield from self.usual(now, event, view)


class DropsFinished(Turns):
    def instead(self, now, event, view):
        done = isinstance(event, api.TrajectoryFinished) and view.trajectories.get(event.trajectory_id)
        if done and done.place is api.Place.FINISHED:
            for each in list(view.groups[done.group_id].members()):
                yield api.DropTrajectory(each.trajectory_id, api.DropReason.SURPLUS, "not good enough")
        yield from self.usual(now, event, view)


class Hoards(Turns):
    def instead(self, now, event, view):
        return () if view.fetching else [api.FetchPrompts(8, "more")]


class FetchesPastTheEnd(Turns):
    def instead(self, now, event, view):
        yield from self.usual(now, event, view)
        if view.source_exhausted and not view.fetching:
            yield api.FetchPrompts(8, "more")


class Ticks(Turns):
    delay_s = 0.001

    def instead(self, now, event, view):
        if isinstance(event, api.TimerFired | api.TrainStepFinished):
            yield api.SetTimer("tick", now + self.delay_s, "wait")


class Aborts(Turns):
    def instead(self, now, event, view):
        for each in list(view.trajectories.values()):
            if each.place is api.Place.GENERATING:
                yield api.AbortTurn(each.trajectory_id, each.submit_id, "elsewhere")
        yield from self.usual(now, event, view)


class Waits(Turns):
    def instead(self, now, event, view):
        return ()


class Raises(Turns):
    def instead(self, now, event, view):
        raise RuntimeError("a defect")


class Stops(Turns):
    def instead(self, now, event, view):
        return [api.StopRun("enough")]


class BreaksAnInvariant(Turns):
    def instead(self, now, event, view):
        return [api.StartTrajectory(-1, "nobody")]
