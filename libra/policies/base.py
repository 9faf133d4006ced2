"""The one policy interface.

A policy hears every event, reads the view, and returns the actions it wants. It is a plain object: no base
class, no clock, no I/O after its construction, no randomness but its given generator. The same object runs in the
simulator and on a cluster, and a recorded run can be fed to a fresh one to get the same actions.

The constructor takes `(config, rng)`: the policy's own frozen dataclass and a numpy Generator of its own
stream. Fields of the dataclass that share a name with a run-wide setting (`SHARED_SETTINGS`) are filled from
there; the others come from the policy's section of the experiment. A constructor may ask for more by the names of
further parameters (table `GIVEN`); one that asks for what only one world has runs in that world only. A config may
have a method `check_replicas(tp_degrees)`, asked when an experiment is loaded: ValueError, beginning with the field's
name, refuses the replicas that it begins with.

Order within an event: recovery, training, admission, routing. Each action is noted in the view as soon as the
controller takes it from the iterable, so a policy sees what those before it have just asked for, and a policy
written as a generator sees its own earlier actions too. (One that returns a list has looked at the view once.)
After a drop every policy hears `TrajectoriesDropped`, so those earlier in the order can act on it at once.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from libra.core.actions import Action
from libra.core.events import Event
from libra.core.views import ClusterView

SHARED_SETTINGS: Final = frozenset(
    {
        "batch_size",
        "global_resource_planner",
        "kv_transfer",
        "max_batches_ahead",
        "max_concurrent_rollouts",
        "max_head_offpolicyness",
        "n_samples",
        "partial_rollout",
        "rollout_weight_reload_strategy",
        "stream_training",
        "streaming_rule",
        "sync_interval",
        "total_steps",
        "training",
    }
)
"""Run-wide settings that a policy's config may declare as fields. Two are booleans that follow from others:
`training` (there is a trainer) and `kv_transfer` (`heterogeneous_rollout.engine.kv_transfer` allows
`MigrateTrajectory`)."""

GIVEN: Final[dict[str, str]] = {
    "costs": "ReplicaCost by TP size, as the experiment prices its replicas",
    "evidence": "CompletedTrajectory of earlier runs, oldest first; empty where there is none",
    "foresight": "what each trajectory will still do (`libra.core.ports.Foresight`); only the simulator knows",
    "kv_copies": "MigrationCost of a `MigrateTrajectory`, None where the experiment allows none",
    "problem": "the planner's Problem: this cluster, and what everything on it costs",
    "splitter": "a Splitter, which applies the GPU splits that a planning policy chooses",
    "train_layout": "TrainLayout that the trainer begins with",
    "transitions": "TransitionCost of changes of the cluster",
}
"""What a constructor may ask for after `(config, rng)`, by parameter name."""

GIVEN_EVERYWHERE: Final = frozenset(
    {"costs", "evidence", "kv_copies", "problem", "splitter", "train_layout", "transitions"}
)
"""Those that every world has. A policy that asks for another runs in the simulator only."""


class Policy(Protocol):
    """Admission gate, trainer loop, router, recovery: all of them.

    A policy may have an attribute `ignores`, a frozenset of event types that it never answers; the controller then
    does not ask it. That is a saving and nothing else: without it the policy hears everything.

    With `state_dict()` and `load_state_dict(state)`, as in torch, its state is kept in checkpoints.
    `prompt_columns` lists the columns of the data that it wants to see in `GroupView.columns`.
    If `idle_because` is a text when a simulation ends, the run warns with it that the policy never acted.
    """

    def on_event(self, now: float, event: Event, view: ClusterView) -> Iterable[Action]:
        """Actions in answer to `event`, handled at `now` (seconds since the start of the run)."""
        ...
