"""Identifier types and enums shared by events and actions.

Identifiers are plain integers with distinct static types. External names, such as task ids and hostnames, are
stored beside their integers in the run record's tables.
"""

from enum import StrEnum
from typing import Final, NewType

TrajectoryId = NewType("TrajectoryId", int)
"""The ID of a trajectory, which is one sampled episode of a prompt."""
GroupId = NewType("GroupId", int)
"""The ID of a group, which holds the trajectories of one prompt that GRPO compares."""
PromptId = NewType("PromptId", int)
"""The ID of a prompt, which stays the same across epochs."""
ReplicaId = NewType("ReplicaId", int)
"""The ID of a rollout replica, which is one inference engine."""
NodeId = NewType("NodeId", int)
"""The index of a node in the cluster."""
EventSeq = NewType("EventSeq", int)
"""The sequence number of an event within a run."""
ActionId = NewType("ActionId", int)
"""The sequence number of an action within a run. The event that completes the action refers to it."""
WeightVersion = NewType("WeightVersion", int)
"""The version of the model's weights, which counts the finished train steps."""

NO_REPLICA: Final = ReplicaId(-1)
"""The `replica_id` of a trajectory that is not assigned to a replica, because it has not been served yet, it
was evicted, its replica is no longer ready, or it has finished.
"""
NO_ACTION: Final = ActionId(-1)
"""The `closes` value of an event that no action caused. For example, a replica was up when the run began, or
a shared GPU pool put it to sleep (`libra.core.bookkeeping.reduce`).
"""
REQUEUE_ID_STEP: Final = 10**9
"""The offset that each `RequeueGroup` adds to the group's trajectory ids, in both simulated and real runs."""


class Word(StrEnum):
    """A string enum whose members use the fast built-in `str` hash.

    `Enum.__hash__` is written in Python, and lookups by state are among the controller's most frequent
    operations. Hot paths also keep members in constants, which saves a lookup on the enum.
    """

    __hash__ = str.__hash__


class Place(Word):
    """The lifecycle state of a trajectory, which is in exactly one at any time (invariant I2)."""

    BACKLOG = "backlog"
    STARTING = "starting"
    READY = "ready"
    GENERATING = "generating"
    IN_TOOL = "in_tool"
    FINISHED = "finished"
    TRAINING = "training"
    TRAINED = "trained"
    DROPPED = "dropped"
    SKIPPED = "skipped"


LIVE_PLACES: Final = tuple(p for p in Place if p not in (Place.TRAINED, Place.DROPPED, Place.SKIPPED))
"""The non-terminal trajectory states, in which the controller still tracks a trajectory."""


class ReplicaStatus(Word):
    """The lifecycle state of a rollout replica, as the controller sees it.

    A colocated trainer or a shared GPU pool may use an `ASLEEP` replica's GPUs. The pool may also wake the
    replica (`libra.core.bookkeeping.reduce`).
    """

    STARTING = "starting"
    READY = "ready"
    DRAINING = "draining"
    DRAINED = "drained"
    STOPPING = "stopping"
    STOPPED = "stopped"
    LOST = "lost"
    ASLEEP = "asleep"


class NextStep(Word):
    """What follows a generated turn: a tool call or the end of the episode.

    `UNKNOWN` means that an external agent decides whether to call the model again.
    """

    TOOL = "tool"
    END = "end"
    UNKNOWN = "unknown"


class ToolStatus(Word):
    """The outcome of a tool call. A timeout is an ordinary outcome and does not fail the run."""

    SUCCESS = "success"
    FAILURE = "failure"
    TIMEOUT = "timeout"


class FailureKind(Word):
    """The reason why an action, a turn or a replica failed."""

    ABORTED = "aborted"
    PROMPT_TOO_LONG = "prompt_too_long"
    REPLICA_LOST = "replica_lost"
    TIMEOUT = "timeout"
    ENGINE_ERROR = "engine_error"
    REFUSED = "refused"


class DropReason(Word):
    """The reason why a trajectory was dropped.

    `REQUEUED` and `SKIPPED` come from `RequeueGroup` and `SkipGroup`.
    """

    PROMPT_TOO_LONG = "prompt_too_long"
    TOO_MANY_FAILURES = "too_many_failures"
    START_FAILED = "start_failed"
    STALE = "stale"
    SHORT_GROUP = "short_group"
    SURPLUS = "surplus"
    COLLECTION_TIMEOUT = "collection_timeout"
    EQUAL_REWARDS = "equal_rewards"
    ENVIRONMENT_FAILED = "environment_failed"
    REQUEUED = "requeued"
    SKIPPED = "skipped"


class EndReason(Word):
    """The reason why a run ended. `RUNNING` appears only when reading an unfinished run's record."""

    COMPLETED = "completed"
    STEPS_DONE = "steps_done"
    ESTIMATED = "estimated"
    """A simulation stopped early, because its steps were enough to estimate the whole job."""
    TIME_LIMIT = "time_limit"
    STALLED = "stalled"
    INTERRUPTED = "interrupted"
    FAILED = "failed"
    RUNNING = "running"


class Supply(Word):
    """Whether trajectories are fetched on demand or arrive on their own schedule."""

    PULL = "pull"
    """The controller requests prompts with `FetchPrompts`, as in agent and RL workloads."""
    PUSH = "push"
    """Trajectories arrive on their own schedule, as in request traces and serving workloads."""


class Ending(StrEnum):
    """Why an episode ended. docs/reference/rewards.md describes each reason."""

    ANSWER = "answer"
    TURNS = "turns"
    TOKENS = "tokens"
    CONTEXT = "context"
    TIME = "time"
    TOOL_CALL = "tool_call"
    NO_VERDICT = "no_verdict"
    BROKE_GRADER = "broke_grader"
    GRADER_TIMEOUT = "grader_timeout"
    FAILED = "failed"
    NODE_LOST = "node_lost"
    INTERRUPTED = "interrupted"


AT_A_LIMIT: Final = (Ending.TURNS, Ending.TOKENS, Ending.CONTEXT, Ending.TIME)
SHORT_TURN_TOKENS: Final = 64
"""The highest limit on a turn's tokens that counts as short on purpose, as for a yes or a no."""
SAMPLED_AGAIN: Final = (Ending.NODE_LOST, Ending.INTERRUPTED)
"""The endings after which an episode's whole group is sampled again."""
