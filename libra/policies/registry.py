"""Policies by name: the built-in ones, and anybody's own as `file.py:Class` or `package.module:Class`.

A policy class is found with its config: the type that its constructor declares for `config`. A class from
outside needs nothing but that and `on_event`.
"""

import dataclasses
import inspect
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from libra.core.errors import UserError
from libra.policies._answers import place_of, takes
from libra.policies._verl_refill import VerlRefill, VerlRefillConfig
from libra.policies.admission import Admission, AdmissionConfig
from libra.policies.base import GIVEN, GIVEN_EVERYWHERE
from libra.policies.kv_aware import KvAware, KvAwareConfig
from libra.policies.over_provision import OverProvision, OverProvisionConfig
from libra.policies.planning.replan import Replan, ReplanConfig
from libra.policies.recovery import Recovery, RecoveryConfig
from libra.policies.routing._verl import VerlRouter, VerlRouterConfig
from libra.policies.routing.cmlfq import Cmlfq
from libra.policies.routing.cmlfq_config import CmlfqConfig
from libra.policies.routing.cmlfq_cost import CmlfqCost, CmlfqCostConfig
from libra.policies.routing.id_turn import IdTurn, IdTurnConfig
from libra.policies.routing.la_mlfq import LaMlfq, LaMlfqConfig
from libra.policies.routing.length_aware import LengthAware, LengthAwareConfig
from libra.policies.routing.load_balance import LoadBalance, LoadBalanceConfig
from libra.policies.routing.oracle import Oracle, OracleConfig
from libra.policies.routing.srpt import Srpt, SrptConfig
from libra.policies.tail_batching import TailBatching, TailBatchingConfig
from libra.policies.train_loop import TrainLoop, TrainLoopConfig
from libra.system._usercode.classes import is_importable, load_class
from libra.system._usercode.loading import config_class
from libra.system._usercode.pickling import with_hints
from libra.system._usercode.snapshot import is_saved, load_saved

Role: TypeAlias = Literal["admission", "training", "planning", "routing", "recovery"]


@dataclass(frozen=True, slots=True)
class PolicyEntry:
    """A policy class, its config class and what its first docstring line says.

    asks: parameters of the constructor after `(config, rng)`, names of `libra.policies.base.GIVEN`. digest: of a
    class that was copied from another process, the hash of the original.
    """

    kind: str
    role: Role
    policy: type[Any]
    config: type[Any]
    asks: frozenset[str] = frozenset()
    digest: str = ""

    @property
    def is_own(self) -> bool:
        """Whether the class is the user's, not Libra's."""
        return not self.policy.__module__.startswith("libra.")

    @property
    def is_simulated_only(self) -> bool:
        """Whether it asks for what only the simulator knows."""
        return not self.asks <= GIVEN_EVERYWHERE

    @property
    def summary(self) -> str:
        """One line for listings: the class's own docstring, or its module's where that says nothing."""
        for text in (self.policy.__doc__, inspect.getmodule(self.policy).__doc__):  # type: ignore[union-attr]
            line = (text or "").strip().split("\n")[0]
            if line and line != "See the module.":
                return line
        return ""


def _entry(
    kind: str, role: Role, policy: type[Any], config: type[Any]
) -> tuple[tuple[Role, str], PolicyEntry]:
    return (role, kind), PolicyEntry(kind, role, policy, config, _asks(policy))


def _asks(policy: type[Any]) -> frozenset[str]:
    """Parameters that the constructor has beside `config` and `rng`, those with a default left out."""
    parameters = list(inspect.signature(policy.__init__).parameters.values())[3:]
    return frozenset(p.name for p in parameters if p.name in GIVEN or p.default is inspect.Parameter.empty)


BUILT_IN: dict[tuple[Role, str], PolicyEntry] = dict(
    [
        _entry("concurrency_and_staleness", "admission", Admission, AdmissionConfig),
        _entry("kv_aware", "admission", KvAware, KvAwareConfig),
        _entry("over_provision", "admission", OverProvision, OverProvisionConfig),
        _entry("tail_batching", "admission", TailBatching, TailBatchingConfig),
        _entry("verl_refill", "admission", VerlRefill, VerlRefillConfig),
        _entry("async_grpo", "training", TrainLoop, TrainLoopConfig),
        _entry("replan", "planning", Replan, ReplanConfig),
        _entry("load_balance", "routing", LoadBalance, LoadBalanceConfig),
        _entry("length_aware", "routing", LengthAware, LengthAwareConfig),
        _entry("cmlfq", "routing", Cmlfq, CmlfqConfig),
        _entry("cmlfq_cost", "routing", CmlfqCost, CmlfqCostConfig),
        _entry("la_mlfq", "routing", LaMlfq, LaMlfqConfig),
        _entry("id_turn", "routing", IdTurn, IdTurnConfig),
        _entry("srpt", "routing", Srpt, SrptConfig),
        _entry("verl", "routing", VerlRouter, VerlRouterConfig),
        _entry("oracle", "routing", Oracle, OracleConfig),
        _entry("give_up_or_restart", "recovery", Recovery, RecoveryConfig),
    ]
)

ROUTER_ALIASES: Final = {
    "least_connections": "least_connections",
    "round_robin": "round_robin",
    "weighted_by_tp": "weighted",
}
"""Names that stand for `load_balance` with this `load_balance_strategy`."""


def kinds(role: Role) -> list[str]:
    """Names of the built-in policies of a role."""
    return [kind for (of, kind) in BUILT_IN if of == role]


def may_set_priorities(router: str) -> bool:
    """Whether turns of this router may differ in priority: built-in ones say so by an attribute `sets_priorities`."""
    entry = BUILT_IN.get(("routing", router))
    return entry is None or getattr(entry.policy, "sets_priorities", False)


def find_policy(role: Role, kind: str) -> PolicyEntry:
    """The policy named `kind`, or the class at `file.py:Class` or `package.module:Class`. Raises UserError."""
    entry = BUILT_IN.get((role, kind))
    if entry is not None:
        return entry
    if is_saved(kind):
        saved = load_file(kind)
        if saved.role != role:
            raise UserError(f"{kind}: was saved as a {saved.role} policy; name a {role} policy here")
        return saved
    if kind.endswith(".py") and ":" not in kind:
        raise UserError(f"{kind!r} names no class; write it as {kind}:Class")
    if ":" not in kind:
        known = ", ".join([*kinds(role), *(ROUTER_ALIASES if role == "routing" else ())])
        raise UserError(
            f"{kind!r} is not a known {role} policy; known: {known}, file.py:Class or package.module:Class"
        )
    return entry_for_class(role, load_class(kind), kind)


def load_file(kind: str) -> PolicyEntry:
    """Return the policy at `FILE.pickle:Class`, under its own name if importing gave it. Raises UserError."""
    entry: PolicyEntry = load_saved(Path(kind.rpartition(":")[0]), lambda saved: with_hints(*saved))
    return entry if is_importable(entry.policy) else dataclasses.replace(entry, kind=kind)


def saved_entry(role: Role, policy: type[Any], kind: str, digest: str) -> PolicyEntry:
    """Return the entry of a class from a snapshot. Stored jobs name this function."""
    return dataclasses.replace(entry_for_class(role, policy, kind), digest=digest)


def entry_for_class(role: Role, policy: type[Any], kind: str) -> PolicyEntry:
    """Check that a class can serve as a policy and find its config type. Raises UserError."""
    if not callable(getattr(policy, "on_event", None)):
        raise UserError(f"{kind}: a policy needs a method on_event(self, now, event, view)")
    try:
        config = config_class(policy)
    except Exception as error:  # text annotations are code
        raise UserError(
            f"{kind}: the constructor's annotations cannot be read ({type(error).__name__}: {error}); "
            "name the config's class there"
        ) from error
    place = place_of(policy.__init__)
    if config is None:
        fix = f"; annotate config with a class that has @dataclass ({place})" if place else ""
        raise UserError(f"{kind}: the constructor must be (self, config: <a dataclass>, rng){fix}")
    _check_methods(policy, kind)
    asks = _asks(policy)
    if not asks <= GIVEN.keys():
        unknown = ", ".join(sorted(asks - GIVEN.keys()))
        raise UserError(
            f"{kind}: the constructor asks for {unknown}; beside (config, rng) it can be given {', '.join(GIVEN)}"
        )
    if "splitter" in asks and role != "planning":
        raise UserError(
            f"{kind}: asks for splitter, so it is a planner; give it as policies.planning (in Python: planner=)"
        )
    return PolicyEntry(kind, role, policy, config, asks)


def _check_methods(policy: type[Any], kind: str) -> None:
    """Raise UserError for a method of the user's that Libra could not call."""
    called = {"on_event": "now, event, view"}
    if not _asks(policy):  # What it asks for comes by keyword.
        called["__init__"] = "config, rng"
    if policy.on_event is Admission.on_event:
        called["order"] = "view, num_groups"
    if policy.on_event is TrainLoop.on_event:
        called["choose_batch"] = "view"
    for name, parameters in called.items():
        method = inspect.getattr_static(policy, name)
        if inspect.isfunction(method) and not takes(method, f"self, {parameters}"):
            raise UserError(f"{kind}: {name} must take (self, {parameters}) ({place_of(method)})")


def source_of(entry: PolicyEntry) -> str:
    """Source text of the policy's module, or of its methods in a notebook.

    Raises UserError if there is none.
    """
    module = inspect.getmodule(entry.policy)
    try:
        if module is not None and module.__name__ != "__main__":
            return inspect.getsource(module)
        # A notebook's cells are no file, but each function knows the cell that it came from.
        methods = [method for method in vars(entry.policy).values() if inspect.isfunction(method)]
        return "\n".join(inspect.getsource(method) for method in methods)
    except (OSError, TypeError) as error:
        raise UserError(f"{entry.kind}: its source cannot be read; define it in a file or a cell") from error
