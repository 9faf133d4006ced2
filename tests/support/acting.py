"""Small policies that each use one action, for tests in both drivers."""

from dataclasses import dataclass

from libra.api import (
    Admission,
    AdmissionConfig,
    DropReason,
    DropTrajectory,
    Place,
    Placement,
    PromptsFetched,
    ReplicaStatus,
    RequeueGroup,
    SkipGroup,
    SubmitTurn,
    TrajectoryFinished,
)


@dataclass(frozen=True)
class ChunksConfig:
    max_tokens: int = 3


class Chunks:
    """Continues every turn on another replica after `max_tokens`."""

    def __init__(self, config: ChunksConfig, rng):
        self.placement = Placement(self.choose, max_tokens=config.max_tokens)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        ready = [each.replica_id for each in view.replicas.values() if each.status is ReplicaStatus.READY]
        ready.sort(key=lambda each: (each == trajectory.replica_id, view.replicas[each].num_turns))
        return (ready[0], "another") if ready else None


@dataclass(frozen=True)
class TwoGroupsConfig:
    """This router has no settings."""


class TwoGroupsAtOnce:
    """Holds the first turns until two groups are ready, so that the next event finds both generating."""

    def __init__(self, config: TwoGroupsConfig, rng):
        self.is_open = False

    def on_event(self, now, event, view):
        ready = [each for each in view.trajectories.values() if each.place is Place.READY]
        self.is_open |= len({each.group_id for each in ready}) > 1 and not view.count(Place.STARTING)
        for each in ready if self.is_open else ():
            yield SubmitTurn(each.trajectory_id, each.turn, view.least_turns()[0], each.prompt_tokens, 0, "")


@dataclass(frozen=True)
class ActsConfig(AdmissionConfig):
    column: str = ""
    skip_above: float = 0.5
    at_any_event: bool = False
    """Do not wait for a trajectory to end. By then, instant engines may have finished every turn."""


class Acts(Admission):
    """Skips prompts by a column. When the first trajectory ends, it requeues one group and drops a straggler."""

    ignores = frozenset()

    def __init__(self, config: ActsConfig, rng):
        super().__init__(config, rng)
        self.config, self.has_acted = config, False
        self.prompt_columns = [config.column] if config.column else []

    def state_dict(self):
        return {"has_acted": self.has_acted}

    def load_state_dict(self, state):
        self.has_acted = state["has_acted"]

    def on_event(self, now, event, view):
        if isinstance(event, PromptsFetched) and self.config.column:
            for group in list(view.groups.values()):
                if not group.num_started and group.columns[self.config.column] > self.config.skip_above:
                    yield SkipGroup(group.group_id, "too hard")
        busy = [each for each in view.trajectories.values() if each.place is Place.GENERATING]
        if (self.config.at_any_event or isinstance(event, TrajectoryFinished)) and not self.has_acted:
            others = [each for each in busy if each.group_id != busy[0].group_id]
            if others:
                self.has_acted = True
                yield RequeueGroup(busy[0].group_id, "later")
                yield DropTrajectory(others[0].trajectory_id, DropReason.SURPLUS, "a straggler")
        yield from super().on_event(now, event, view)


def check_actions(record):
    """Assert what `Acts` must leave in a record, and return the requeued group's old and new rows."""
    actions, rows = record.actions, record.trajectories
    (group_id,) = actions.query("type == 'RequeueGroup'").group_id
    group = rows[rows.group_id == group_id].sort_values("trajectory_id")
    old, new = group.iloc[: len(group) // 2], group.iloc[len(group) // 2 :]
    assert set(old.drop_reason) == {"requeued"}
    assert list(new.trajectory_id) == list(old.trajectory_id + 10**9)
    assert set(new.place) == {"trained"}
    assert group.prompt_id.nunique() == 1
    straggler = actions.query("reason == 'a straggler'")
    assert list(straggler.type) == ["AbortTurn", "DropTrajectory"]
    assert set(straggler.policy) == {"Acts"}
    assert rows.set_index("trajectory_id").drop_reason[straggler.trajectory_id.iloc[0]] == "surplus"
    skipped = rows[rows.place == "skipped"]
    assert skipped.started_s.isna().all()
    assert skipped.group_id.nunique() == (actions.type == "SkipGroup").sum()
    assert record.summary["num_dropped"] == len(old) + 1
    return old, new


def check_chunks(record, limit):
    turns = record.turns.sort_values(["trajectory_id", "turn", "attempt"])
    dropped = record.trajectories.query("place == 'dropped'").trajectory_id
    turns = turns[~turns.trajectory_id.isin(dropped)]
    paused = turns[turns.status == "aborted"]
    assert len(paused) > 0
    assert set(paused.output_tokens) == {limit}
    assert turns.output_tokens.between(1, limit).all()
    assert (turns.groupby(["trajectory_id", "turn"]).replica_id.diff().dropna() != 0).all()
