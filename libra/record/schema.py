# pyarrow has no type stubs, so the checks for unknown types are disabled in this file.
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false, reportUnknownArgumentType=false
# pyright: reportMissingTypeStubs=false, reportUnknownParameterType=false
"""The schemas of the Parquet tables in a run directory.

Each event or action is stored losslessly as one row. The `events` and `actions` schemas are generated from
the dataclasses, so a new event type needs no change here. Fields with the same name share a column and must
have the same type. The `type` column contains the class name, because `kind` is already a field of
`TurnFailed`. The derived tables are declared as lists of `Column`.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import pyarrow as pa

from libra.core.actions import Action
from libra.core.events import LAYOUT, Event

SCHEMA_VERSION: Final = 8
"""The record format's version. Additions do not change it; `libra.migrations.record` says what does."""

EVENT_TYPES: Final[tuple[type, ...]] = get_args(Event)
ACTION_TYPES: Final[tuple[type, ...]] = get_args(Action)

DICTIONARY: Final = pa.dictionary(pa.int32(), pa.string())
_SCALARS: Final[dict[Any, pa.DataType]] = {
    int: pa.int64(),
    float: pa.float64(),
    bool: pa.bool_(),
    str: DICTIONARY,
}


@dataclass(frozen=True, slots=True)
class FieldSpec:
    """The column name, Arrow type and optional enum class of one event or action field."""

    name: str
    arrow: Any
    enum: type[StrEnum] | None = None


def plain_type(hint: Any) -> Any:
    """Unwrap a `NewType` to its runtime type. Other hints are returned unchanged."""
    while hasattr(hint, "__supertype__"):
        hint = hint.__supertype__
    return hint


def field_spec(name: str, hint: Any) -> FieldSpec:
    """Map a field's type hint to its Arrow column, raising `TypeError` for an unsupported type."""
    hint = plain_type(hint)
    if get_origin(hint) is tuple:
        item, rest = get_args(hint)
        if rest is ... and plain_type(item) in (int, float):
            return FieldSpec(name, pa.list_(_SCALARS[plain_type(item)]))
    elif hint in _SCALARS:
        return FieldSpec(name, _SCALARS[hint])
    elif isinstance(hint, type) and issubclass(hint, StrEnum):
        return FieldSpec(name, DICTIONARY, hint)
    raise TypeError(f"field {name}: {hint} has no column type; events and actions are flat")


def fields_of(cls: type) -> tuple[FieldSpec, ...]:
    """Return the column specs of an event or action class's fields, in declaration order."""
    return tuple(field_spec(name, hint) for name, hint in get_type_hints(cls).items())


EVENT_FIELDS: Final = {cls: fields_of(cls) for cls in EVENT_TYPES}
ACTION_FIELDS: Final = {cls: fields_of(cls) for cls in ACTION_TYPES}


def union_schema(head: list[tuple[str, Any]], fields: dict[type, tuple[FieldSpec, ...]]) -> pa.Schema:
    """Build an Arrow schema from the `head` columns followed by the union of all classes' fields.

    Raises:
        TypeError: If fields with the same name have different types.
    """
    columns: dict[str, pa.DataType] = dict(head)
    seen: dict[str, FieldSpec] = {}
    for cls, specs in fields.items():
        for spec in specs:
            if spec.name in columns and seen.get(spec.name) != spec:
                raise TypeError(f"{cls.__name__}.{spec.name} clashes with a column of another type")
            columns[spec.name] = spec.arrow
            seen[spec.name] = spec
    return pa.schema(list(columns.items()))


_ROW_HEAD: Final = [("type", DICTIONARY), ("digest", pa.uint64())]

EVENTS: Final = union_schema([("seq", pa.int64()), ("t_s", pa.float64()), *_ROW_HEAD], EVENT_FIELDS)
"""The Arrow schema of the `events` table.

`seq` is the event's position in the run, `t_s` is when the controller handled it, and `digest` is the row's
checksum (`libra.record.rows`).
"""

ACTIONS: Final = union_schema(
    [("action_id", pa.int64()), ("cause", pa.int64()), ("t_s", pa.float64()), *_ROW_HEAD],
    ACTION_FIELDS,
).append(pa.field("policy", DICTIONARY))
"""The Arrow schema of the `actions` table.

`cause` is the `seq` of the triggering event, `t_s` is when the action was issued, and `policy` is the issuing
policy's class name, or null if unknown.
"""

Origin = Literal["exogenous", "endogenous"]


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table that is derived from a run's events and actions.

    Attributes:
        origin: `exogenous` if the values are the same under every policy, `endogenous` if decisions affect
            them.
        nullable: Whether integers and strings may be null. Unknown times are nan.
    """

    name: str
    python: type
    origin: Origin
    nullable: bool = False

    def arrow(self) -> Any:
        """Return the column's Arrow field, with metadata that says whether policies affect its values."""
        kind = _SCALARS[self.python]
        return pa.field(self.name, kind, nullable=self.nullable, metadata={"origin": self.origin})


def _columns(origin: Origin, python: type, names: str, nullable: bool = False) -> tuple[Column, ...]:
    return tuple(Column(name, python, origin, nullable) for name in names.split())


TURNS: Final = (
    *_columns("exogenous", int, "trajectory_id turn"),
    *_columns("endogenous", int, "attempt seq replica_id tp"),
    *_columns("exogenous", int, "prompt_tokens output_tokens"),
    *_columns("exogenous", int, "prefix_tokens", nullable=True),
    *_columns("endogenous", int, "cached_tokens recomputed_tokens num_preemptions"),
    *_columns("endogenous", int, "version_first version_last version_token_sum"),
    *_columns("endogenous", float, "ready_s submitted_s started_s first_token_s finished_s"),
    *_columns("endogenous", str, "status"),
    *_columns("exogenous", str, "tool_name tool_status", nullable=True),
    *_columns("exogenous", float, "tool_latency_s"),
    *_columns("exogenous", int, "payload_tokens", nullable=True),
    *_columns("endogenous", float, "slot_wait_s"),
)
"""The columns of the `turns` table, which has one row per attempt at generating a turn.

Each Parquet row group has finished turns in order of their tools' return, then failed attempts in order of ending.

Columns:
    attempt: The number of earlier failed attempts at this turn. A resumed turn's prompt includes their
        tokens.
    seq: The sequence number of the event that ended the attempt.
    ready_s: The earliest possible submission time, which is when the tool returned. For a first turn, it is
        the trajectory's start, or its arrival if requests arrive on their own schedule. The delay until
        `submitted_s` is due to the router (and, if counted from arrival, to admission and startup).
    prefix_tokens: The previous turn's prompt plus output tokens, if this prompt exceeds them by exactly the
        tool's payload. Also set for every later turn of an external agent, whose prompt may share less.
        Otherwise null.
    status: `finished`, `aborted` (for example at the end of a generation chunk) or the failure kind.
    tool_latency_s: For the last turn, which has no `tool_status`, the time until the episode ended.
    slot_wait_s: The tool call's wait for a concurrency slot, which `tool_latency_s` excludes. If it is null,
        `tool_latency_s` includes the wait.
"""

TRAJECTORIES: Final = (
    *_columns("exogenous", int, "trajectory_id group_id prompt_id sample_index group_size prompt_tokens"),
    *_columns("exogenous", float, "arrival_s start_latency_s"),
    *_columns("endogenous", float, "started_s finished_s"),
    *_columns("exogenous", int, "num_turns output_tokens"),
    *_columns("exogenous", float, "reward"),
    *_columns("endogenous", int, "num_failed_turns num_preemptions recomputed_tokens"),
    *_columns("endogenous", str, "place"),
    *_columns("endogenous", str, "drop_reason", nullable=True),
    *_columns("endogenous", int, "version_first version_last", nullable=True),
    *_columns("endogenous", float, "version_token_mean"),
    *_columns("endogenous", int, "train_step", nullable=True),
    *_columns("endogenous", float, "staleness_min staleness_mean staleness_max"),
    *_columns("exogenous", str, "source_id", nullable=True),
    *_columns("exogenous", int, "forked_tokens offered_tokens", nullable=True),
    *_columns("endogenous", int, "num_aborted_turns", nullable=True),
    *_columns("exogenous", str, "ending data_source", nullable=True),
    *_columns("endogenous", float, "life_s starting_s in_tools_s in_reward_s slot_wait_s reward_wait_s"),
    *_columns("exogenous", int, "after_action_tokens", nullable=True),
)
"""The columns of the `trajectories` table, with one row per arrived trajectory, in order of exit.

Columns:
    source_id: The workload's own id, such as a trace's `trajectory_id`. Null in a real run.
    forked_tokens, after_action_tokens, ending: See `TrajectoryFinished`. An unknown ending is null.
    data_source: See `TrajectoryArrived`.
    start_latency_s: The startup time, excluding the wait for a concurrency slot.
    life_s: The time from `StartTrajectory` until the reward was known, or nan if it never was.
    starting_s, in_tools_s, in_reward_s: The parts of `life_s` in environment startup, tool calls and reward
        computation.
    slot_wait_s, reward_wait_s: The parts of `life_s` spent waiting for slots, for startup and tools and for
        the reward.
    num_aborted_turns: The attempts ended early on purpose, such as chunks. If null, `num_failed_turns`
        includes them.
    offered_tokens: The full episode's output tokens, even if unfinished. Known only in a simulation with a
        trainer.
    train_step: The weight version produced by the step that trained on it.
    staleness_*: The trainer's version when the step began (`train_step` - 1) minus the version that generated
        a token, or nan if untrained.
"""

TRAIN_STEPS: Final = (
    *_columns("endogenous", int, "version num_groups num_trajectories num_tokens"),
    *_columns("endogenous", float, "requested_s started_s finished_s rollout_wait_s resize_s"),
    *_columns("endogenous", float, "publish_started_s publish_finished_s load_first_s load_last_s"),
    *_columns("endogenous", int, "num_loads"),
    *_columns("endogenous", float, "staleness_min staleness_mean staleness_max streamed_s"),
)
"""The columns of the `train_steps` table, which has one row per optimizer step.

Columns:
    rollout_wait_s: The time from the previous step's end (or the run's start) to this step's start. It
        includes `resize_s`, `streamed_s` and weight publication (see
        `libra.record.summary.metrics.publication_s`).
    resize_s: The time the trainer paused to change its layout.
    streamed_s: The time spent accumulating this step's gradients early, weighted by the fraction of
        data-parallel ranks involved.
    load_first_s, load_last_s: The earliest start and latest finish of this version's weight loads.
"""

REPLICAS: Final = (
    *_columns("endogenous", int, "replica_id tp node_id kv_capacity_tokens"),
    *_columns("endogenous", float, "ready_s end_s busy_s paused_s idle_s down_s"),
    *_columns("endogenous", str, "usage_source"),
    *_columns(
        "endogenous", int, "num_turns output_tokens num_preemptions recomputed_tokens num_loads num_steps"
    ),
    *_columns("endogenous", int, "prefill_tokens lost_prefix_tokens", nullable=True),
    *_columns("endogenous", float, "prefill_s"),
)
"""The columns of the `replicas` table, which has one row per rollout replica.

A row lasts from when the replica was first ready to its last stop, so busy + paused + idle + down = end -
ready.

Columns:
    down_s: The time between restarts, or from a permanent failure until the replica is stopped or the run ends, which
        is then `end_s`. A failure counts from its detection, or from its occurrence if `usage_source` is `engine`.
    usage_source: `engine` for the engine's own counters, or `events` for derived times. In that case, a
        replica is busy while it has a submitted turn, and paused while it loads weights.
    num_steps: The number of engine steps, or 0 if unreported.
    prefill_tokens: The uncached prompt tokens.
    lost_prefix_tokens: The uncached prompt tokens that the trajectory's previous turn or attempt had
        computed.
    prefill_s: The part of `busy_s` added by prefills, or nan for a real engine.
"""

MIGRATIONS: Final = (
    *_columns("endogenous", int, "trajectory_id turn"),
    *_columns("endogenous", str, "kind"),
    *_columns("endogenous", int, "source target num_tokens num_bytes"),
    *_columns("endogenous", float, "asked_s started_s finished_s hidden_s visible_s"),
    *_columns("endogenous", str, "status"),
)
"""The columns of the `migrations` table, with one row per move of a trajectory between replicas.

Rows are in order of completion.

Columns:
    kind: `copy` for a KV transfer (`MigrateTrajectory`), or `recompute` for a turn served by a replica other
        than the one with its context.
    turn: The next turn for a copy, or the turn served for a recompute.
    num_tokens: The tokens copied. For a recompute, the prompt tokens that the source had cached and the
        target had not, although a weight load may have flushed them at the source too.
    num_bytes: The size of a copy.
    status: `finished` or the failure kind.
    hidden_s, visible_s: The parts of `asked_s` to `finished_s` in which the trajectory's tool was running,
        and in which it was ready and waiting. Both are nan for a recompute, whose time counts as prefill.
"""

PLANS: Final = (
    *_columns("endogenous", int, "plan_id"),
    *_columns("endogenous", str, "reason status"),
    *_columns("endogenous", float, "asked_s ready_s applied_s"),
    *_columns("endogenous", int, "train_gpus rollout_gpus", nullable=True),
    *_columns("endogenous", int, " ".join(f"train_{name}" for name in LAYOUT), nullable=True),
    *_columns("endogenous", str, "rollout_tp", nullable=True),
    *_columns("endogenous", float, "step_s train_s rollout_s current_step_s lower_bound_s solve_s"),
    *_columns("endogenous", int, "modelled_train_gpus", nullable=True),
    *_columns("endogenous", str, "modelled_rollout_tp", nullable=True),
    *_columns("endogenous", float, "modelled_plan_s"),
    *_columns("endogenous", str, "declined", nullable=True),
)
"""The columns of the `plans` table, which has one row per search for a GPU allocation plan.

The first row is the initial plan, if the backend reports it, and the rest are in request order.

Columns:
    rollout_tp: The TP size of each replica, largest first, such as `4:2:2`.
    reason: Why the search was requested.
    status: `applied` if the trainer and replicas came to match the plan (at `applied_s`), `kept` if they
        already did, `dropped` if they never did, or else why the search failed.
    step_s to lower_bound_s: The predictions of `PlanReady`.
    modelled_*: If candidates were simulated, the plan that the analytical model alone would have chosen and
        its simulated step time, for comparison with `step_s`.
    declined: Why a dropped plan was not started, or was rolled back.
"""

POOLS: Final = (
    *_columns("endogenous", float, "t_s"),
    *_columns("endogenous", int, "train_gpus lent_gpus rollout_gpus transition_gpus idle_gpus"),
)
"""The columns of the `pools` table: the GPU count in each role, from `t_s` until the next row.

See `libra.record.derived.cluster` for the roles. The table is empty if the backend does not report its
cluster.
"""

DERIVED: Final[dict[str, tuple[Column, ...]]] = {
    "turns": TURNS,
    "trajectories": TRAJECTORIES,
    "train_steps": TRAIN_STEPS,
    "replicas": REPLICAS,
    "migrations": MIGRATIONS,
    "plans": PLANS,
    "pools": POOLS,
}


def derived_schema(name: str) -> pa.Schema:
    """Return the Arrow schema of a derived table, with the schema version in its metadata."""
    return pa.schema([column.arrow() for column in DERIVED[name]], metadata={"schema": str(SCHEMA_VERSION)})
