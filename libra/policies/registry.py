"""Lookup of scheduling policies by built-in name, or as `file.py:Class` or `package.module:Class`.

A policy's config class is the annotated type of its constructor's `config` parameter. A user-defined class
needs only that annotation and an `on_event` method.
"""

import dataclasses
import inspect
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, get_type_hints

from libra.core.errors import UserError
from libra.core.signatures import plain_signature
from libra.policies.admission import Admission
from libra.policies.base import GIVEN, GIVEN_EVERYWHERE
from libra.policies.kv_aware import KvAware
from libra.policies.over_provision import OverProvision, TailBatching, VerlRefill
from libra.policies.recovery import Recovery
from libra.policies.replanning.replan import Replan
from libra.policies.routing.cmlfq import Cmlfq
from libra.policies.routing.cmlfq_cost import CmlfqCost, Oracle
from libra.policies.routing.la_mlfq import LaMlfq
from libra.policies.routing.length_baselines import IdTurn, LengthAware
from libra.policies.routing.load_balance import LoadBalance, VerlRouter
from libra.policies.routing.srpt import Srpt
from libra.policies.train_loop import TrainLoop
from libra.policies.user_code_checks import place_of, takes
from libra.usercode.classes import load_class
from libra.usercode.loading import config_class
from libra.usercode.pickling import with_hints
from libra.usercode.portable import is_importable
from libra.usercode.snapshot import is_saved, load_saved

Role: TypeAlias = Literal["admission", "training", "planning", "routing", "recovery"]


@dataclass(frozen=True, slots=True)
class PolicyEntry:
    """A scheduling policy's name, role (such as routing), class and config class, as the registry stores them.

    Attributes:
        asks: The extra dependencies that the constructor requests, as keys of `libra.policies.base.GIVEN`.
        digest: For a class copied from another process, the hash of the original class. Otherwise empty.
    """

    kind: str
    role: Role
    policy: type[Any]
    config: type[Any]
    asks: frozenset[str] = frozenset()
    digest: str = ""

    @property
    def is_own(self) -> bool:
        """Whether the scheduling policy's class is user-defined rather than built into Libra."""
        return not self.policy.__module__.startswith("libra.")

    @property
    def is_simulated_only(self) -> bool:
        """Whether the scheduling policy's constructor needs a dependency that only the simulator provides."""
        return not self.asks <= GIVEN_EVERYWHERE

    @property
    def summary(self) -> str:
        """A one-line description for listings, from the docstring of the scheduling policy's class or module."""
        for text in (self.policy.__doc__, inspect.getmodule(self.policy).__doc__):  # type: ignore[union-attr]
            line = (text or "").strip().split("\n")[0]
            if line:
                return line
        return ""


def _entry(kind: str, role: Role, policy: type[Any]) -> tuple[tuple[Role, str], PolicyEntry]:
    config = get_type_hints(policy.__init__)["config"]
    return (role, kind), PolicyEntry(kind, role, policy, config, _requested_dependencies(policy))


def _requested_dependencies(policy: type[Any]) -> frozenset[str]:
    """Return the constructor's parameters after `config` and `rng` that are required or listed in `GIVEN`."""
    parameters = list(plain_signature(policy.__init__).parameters.values())[3:]
    return frozenset(p.name for p in parameters if p.name in GIVEN or p.default is inspect.Parameter.empty)


BUILT_IN: dict[tuple[Role, str], PolicyEntry] = dict(
    [
        _entry("concurrency_and_staleness", "admission", Admission),
        _entry("kv_aware", "admission", KvAware),
        _entry("over_provision", "admission", OverProvision),
        _entry("tail_batching", "admission", TailBatching),
        _entry("verl_refill", "admission", VerlRefill),
        _entry("async_grpo", "training", TrainLoop),
        _entry("replan", "planning", Replan),
        _entry("load_balance", "routing", LoadBalance),
        _entry("length_aware", "routing", LengthAware),
        _entry("cmlfq", "routing", Cmlfq),
        _entry("cmlfq_cost", "routing", CmlfqCost),
        _entry("la_mlfq", "routing", LaMlfq),
        _entry("id_turn", "routing", IdTurn),
        _entry("srpt", "routing", Srpt),
        _entry("verl", "routing", VerlRouter),
        _entry("oracle", "routing", Oracle),
        _entry("give_up_or_restart", "recovery", Recovery),
    ]
)

ROUTER_ALIASES: Final = {
    "least_connections": "least_connections",
    "round_robin": "round_robin",
    "weighted_by_tp": "weighted",
}
"""Router names that are shorthand for `load_balance`, mapped to their `load_balance_strategy`."""


def kinds(role: Role) -> list[str]:
    """Return the names of the built-in scheduling policies for a role, such as admission or routing."""
    return [kind for (of, kind) in BUILT_IN if of == role]


def may_set_priorities(router: str) -> bool:
    """Return whether the named router may give turns different priorities.

    Built-in routers declare this with `sets_priorities`. All others are assumed to.
    """
    entry = BUILT_IN.get(("routing", router))
    return entry is None or getattr(entry.policy, "sets_priorities", False)


def find_policy(role: Role, kind: str) -> PolicyEntry:
    """Look up a scheduling policy by built-in name, `file.py:Class` or `package.module:Class`.

    Raises:
        UserError: If the policy is unknown or invalid.
    """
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
    """Load a pickled scheduling policy, given as `FILE.pickle:Class` in `kind`. Raise UserError on failure.

    The policy keeps its saved name if its class is importable, and is otherwise named `kind`.
    """
    entry: PolicyEntry = load_saved(Path(kind.rpartition(":")[0]), lambda saved: with_hints(*saved))
    return entry if is_importable(entry.policy) else dataclasses.replace(entry, kind=kind)


def saved_entry(role: Role, policy: type[Any], kind: str, digest: str) -> PolicyEntry:
    """Build the registry entry for a scheduling policy class that was restored from a pickle.

    Saved pickles refer to this function by name, so renaming it would break them.
    """
    return dataclasses.replace(entry_for_class(role, policy, kind), digest=digest)


def entry_for_class(role: Role, policy: type[Any], kind: str) -> PolicyEntry:
    """Validate a scheduling policy class and build its registry entry, raising UserError if it is invalid."""
    if not callable(getattr(policy, "on_event", None)):
        raise UserError(
            f"{kind}: a policy needs a method on_event(self, now, event, view), which returns a list of actions; "
            "docs/policies.md has an example"
        )
    try:
        config = config_class(policy)
    except Exception as error:  # Evaluating string annotations can raise anything.
        raise UserError(
            f"{kind}: the constructor's annotations cannot be read ({type(error).__name__}: {error}); "
            "name the config's class there"
        ) from error
    place = place_of(policy.__init__)
    if config is None:
        fix = f"; annotate config with a class that has @dataclass ({place})" if place else ""
        raise UserError(f"{kind}: the constructor must be (self, config: <a dataclass>, rng){fix}")
    _check_methods(policy, kind)
    asks = _requested_dependencies(policy)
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
    """Raise UserError if a method of a user's scheduling policy has a signature that Libra cannot call."""
    called = {"on_event": "now, event, view"}
    if not _requested_dependencies(policy):  # Requested dependencies are passed by keyword.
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
    """Return the source code of a scheduling policy's module, or of its methods if that module is `__main__`.

    Raises:
        UserError: If the source is unavailable.
    """
    module = inspect.getmodule(entry.policy)
    try:
        if module is not None and module.__name__ != "__main__":
            return inspect.getsource(module)
        # A notebook has no source file, but the source of each function can be read from its cell.
        methods = [method for method in vars(entry.policy).values() if inspect.isfunction(method)]
        return "\n".join(inspect.getsource(method) for method in methods)
    except (OSError, TypeError) as error:
        raise UserError(f"{entry.kind}: its source cannot be read; define it in a file or a cell") from error
