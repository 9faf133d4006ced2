"""A candidate of the search, and the settings that turn an experiment into it."""

from collections.abc import Collection
from dataclasses import dataclass, fields
from typing import Any, Final

from libra.config._completion.planned_file import with_own_engines
from libra.config._reading.origin import DEFAULT
from libra.config.document import Document, apply_overrides
from libra.config.job._origins import is_chosen
from libra.config.job.trainer_spec import SYNC_MODE, is_real_job, ready_for_plan
from libra.config.planning import plan_settings
from libra.config.policies._start_ahead import lacks_evaluation_room
from libra.config.policies.sections import section_key
from libra.config.resolve import Resolved
from libra.config.schema import DEFAULT_KINDS
from libra.config.unchecked import origin_at, value_at
from libra.core._layouts import AttentionDp, counted_layouts, instances_of
from libra.planner.plan import Plan

PLANNER: Final = "global_resource_planner"
_ADMISSION: Final = section_key("admission")
_REAL_SYNC_MODE: Final = "executor.weight_sync.mode"
_MICRO_BATCH: Final = "trainer.micro_batch_tokens"
_ROUTER: Final = section_key("routing")
_TRAINING: Final = section_key("training")
FP8_KEYS: Final = tuple(f"heterogeneous_rollout.engine.{key}" for key in ("quantization", "kv_cache_dtype"))


@dataclass(frozen=True, slots=True)
class Mechanism:
    """Something that the search switches on and off.

    name: in code. key: its boolean setting, if it is one.
    needs_split: a trainer on all GPUs cannot have it.
    """

    name: str
    key: str = ""
    needs_split: bool = False


KV_AWARE: Final = Mechanism("kv_aware")
COST_ROUTER: Final = Mechanism("cmlfq_cost")
PACE: Final = Mechanism("pace")
"""Pace's router, and its training policy unless the job has its own. Its admission would reorder the prompts."""
ROUTERS: Final = frozenset([COST_ROUTER, PACE])
POOL: Final = Mechanism("pool", f"{PLANNER}.elastic_hybrid_planning_enabled", needs_split=True)
STREAMING: Final = Mechanism("streaming", "stream_training")
LENDING: Final = Mechanism("lending", needs_split=True)
"""Replicas also serve on the trainer's GPUs, and sleep while it computes."""
SPECULATION: Final = Mechanism("speculation", "heterogeneous_rollout.engine.speculation.enabled")
SHARED_PROMPTS: Final = Mechanism("share_prompts", "trainer.share_prompts")
GROUP_DRAFTS: Final = Mechanism("group_drafts", "heterogeneous_rollout.engine.speculation.group_drafts")
START_AHEAD: Final = Mechanism("start_ahead", "start_ahead.enabled")
FP8: Final = Mechanism("fp8")
"""Weights and KV cache of the engines. It changes sampling, so it is searched only on request."""
USUALLY_ON: Final = (SPECULATION, GROUP_DRAFTS, SHARED_PROMPTS, START_AHEAD, FP8)
"""These cost little where they do not pay, so every first candidate has them."""
MECHANISMS: Final = (STREAMING, LENDING, KV_AWARE, COST_ROUTER, PACE, POOL, *USUALLY_ON)
"""In the order in which the search tries them."""
_SHOWN: Final = {LENDING: "partial colocation"}
"""Elsewhere, lending means that rollout GPUs join the trainer, which is the opposite."""

KEEPABLE: Final = {
    "concurrency": None,
    "admission": KV_AWARE,
    "router": COST_ROUTER,
    "streaming": STREAMING,
    "colocate": LENDING,
    "pool": POOL,
    "sync": None,
    "speculation": SPECULATION,
    "group_drafts": GROUP_DRAFTS,
    "share_prompts": SHARED_PROMPTS,
    "start_ahead": START_AHEAD,
}
"""What a search can leave as the experiment has it, and the mechanism that is then not switched."""
_KEPT_AS: Final = {KV_AWARE.name: "admission", _SHOWN[LENDING]: "colocate", "colocated": "colocate"}
_KEPT_AS.update({each.name: "router" for each in ROUTERS})


def keepable_name(name: str) -> str:
    """Return the name in `KEEPABLE` for a word that a setup is printed with."""
    return _KEPT_AS.get(name, name)


@dataclass(frozen=True, slots=True)
class Setup:
    """One point of the search space.

    colocated: the trainer has all GPUs. concurrency: `max_concurrent_rollouts`. lent_tp: with `LENDING`, the TP size
    of each replica on the trainer's GPUs; the plan has the others. sync: `cost.sync.mode`; empty leaves it to the
    experiment. lent_dp: as `Plan.attention_dp`, for the sizes that only `lent_tp` has.
    """

    plan: Plan
    colocated: bool
    concurrency: int
    mechanisms: frozenset[Mechanism] = frozenset()
    lent_tp: tuple[int, ...] = ()
    sync: str = ""
    lent_dp: AttentionDp = ()

    @property
    def rollout_tp(self) -> tuple[int, ...]:
        """The TP size of every replica, those on the trainer's GPUs first."""
        return (*self.lent_tp, *self.plan.rollout_tp)

    def __str__(self) -> str:
        """`16 train, 4 x TP 8, 512 in flight, kv_aware, direct sync`."""
        replicas = " + ".join(counted_layouts(self.plan.rollout_tp, self.plan.attention_dp))
        trainer = "colocated" if self.colocated else f"{self.plan.train_gpus} train"
        names = [_SHOWN.get(each, each.name) for each in MECHANISMS if each in self.mechanisms]
        sync = [f"{self.sync} sync"] if self.sync else []
        return ", ".join([trainer, replicas, f"{self.concurrency} in flight", *names, *sync])


def kept_settings(resolved: Resolved, asked: Collection[str]) -> frozenset[str]:
    """What the search leaves alone: what was asked for, an admission policy that selects trajectories itself,
    drafts whose acceptance or costs are not known, and shared prompts where they are the default or impossible. In
    a verl job, it is also all that verl cannot do.
    """
    if resolved.private["sim"].host == "verl":
        asked = (
            *asked,
            "concurrency",
            "admission",
            "streaming",
            "pool",
            "sync",
            "group_drafts",
            "start_ahead",
        )
    trainer, replays = resolved.experiment.trainer, resolved.executor.trainer.routing_replay
    cannot_share = trainer.implementation != "libra" or trainer.fsdp or replays
    shares_by_default = trainer.share_prompts and origin_at(resolved.document, SHARED_PROMPTS.key) == DEFAULT
    if shares_by_default or (cannot_share and not trainer.share_prompts):
        asked = (*asked, SHARED_PROMPTS.name)
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    if not (speculation.is_trained or speculation.acceptance.accepted_tokens) or untried_drafts(resolved):
        asked = (*asked, SPECULATION.name)
    # On a GPU, the versions of vLLM that have group drafts do not run `ngram`.
    can_group = speculation.method == (
        "ngram" if resolved.experiment.hardware_config == "CPU" else "ngram_gpu"
    )
    if not (speculation.acceptance.group_accepted_tokens and can_group) or (
        SPECULATION.name in asked and not speculation.enabled
    ):
        asked = (*asked, GROUP_DRAFTS.name)
    if not _may_start_ahead(resolved, asked):
        asked = (*asked, START_AHEAD.name)
    is_searchable = resolved.policies["admission"].entry.kind in (DEFAULT_KINDS["admission"], KV_AWARE.name)
    return frozenset(asked if is_searchable else (*asked, "admission"))


def untried_drafts(resolved: Resolved) -> str:
    """Return why the search does not switch on drafts whose acceptance it has, or ""."""
    speculation = resolved.experiment.heterogeneous_rollout.engine.speculation
    if speculation.method != "ngram_gpu" or speculation.enabled or not speculation.acceptance.accepted_tokens:
        return ""
    if value_at(resolved.document, "cost.rollout.verification_s") is not None:
        return ""
    return (
        "speculation is not tried, because no measurement supports the costs of ngram_gpu; set "
        "cost.rollout.verification_s from `python -m benchmarks.gpu --phases speculation`, or use the method ngram "
        "(vLLM before 0.32), eagle3 or mtp"
    )


def _may_start_ahead(resolved: Resolved, kept: Collection[str]) -> bool:
    """Whether the experiment has room for waiting environments. A kept concurrency stands for a sandbox limit."""
    ahead = resolved.experiment.start_ahead
    in_order = getattr(resolved.policies["admission"].entry.policy, "admits_in_order", False)
    has_room = (
        "concurrency" not in kept
        or (ahead.max_environments or 0) > resolved.experiment.max_concurrent_rollouts
    )
    return ahead.enabled or (in_order and has_room and not untried_start_ahead(resolved))


def untried_start_ahead(resolved: Resolved) -> str:
    """Return a note if the job's evaluations keep the search from trying `start_ahead`, or ""."""
    if not lacks_evaluation_room(resolved.experiment, resolved.executor.evaluation):
        return ""
    return (
        "start_ahead is not tried, because its max_environments keeps nothing free for evaluations; set "
        "start_ahead.evaluation_environments"
    )


def sync_modes(given: Resolved, kept: Collection[str]) -> tuple[str, ...]:
    """Return the sync modes to search, the one that is usually fastest first.

    The mode stays as it is if no weights are published, or if it describes another framework (`cost.profile`).
    """
    cost = given.experiment.cost
    if "sync" in kept or cost.sync.mode == "none" or cost.profile not in (None, "libra", "generic"):
        return (cost.sync.mode,)
    return ("host", "direct") if cost.sync.mode == "host" else ("direct", "disk")


def sync_setting(mode: str, document: Document, given: Resolved) -> dict[str, str]:
    """Return the setting of this sync mode, in the spelling that `document` has. given: that document, resolved."""
    if not mode or (mode == given.experiment.cost.sync.mode and not is_real_job(document)):
        return {}
    has_alias = value_at(given.document, _REAL_SYNC_MODE) is not None
    return {_REAL_SYNC_MODE if has_alias and value_at(document, SYNC_MODE) is None else SYNC_MODE: mode}


def settings_of(setup: Setup, given: Resolved, kept: Collection[str], *, static: bool) -> dict[str, Any]:
    """Key paths and values that make the experiment this setup. static: its own planner is switched off."""
    document = given.document
    settings: dict[str, Any] = {
        **plan_settings(setup.plan),
        "heterogeneous_rollout.instances": instances_of(
            setup.rollout_tp, (*setup.lent_dp, *setup.plan.attention_dp)
        ),
        "colocate": setup.colocated or LENDING in setup.mechanisms,
        "max_concurrent_rollouts": setup.concurrency,
    }
    if settings["colocate"] and _plans_micro_batch(given):  # It depends on the room that the engines leave.
        settings[_MICRO_BATCH] = 0
    if "admission" in kept:
        settings |= same_trajectories(given)
    else:
        kind = KV_AWARE.name if KV_AWARE in setup.mechanisms else DEFAULT_KINDS["admission"]
        own = value_at(document, _ADMISSION) if given.policies["admission"].entry.kind == kind else None
        settings[_ADMISSION] = {**(own or {}), "kind": kind, "beyond_last_step": False}
    if "router" not in kept:
        settings[_ROUTER] = _router(setup, given)
    if PACE in setup.mechanisms and given.policies["training"].entry.kind == DEFAULT_KINDS["training"]:
        settings[f"{_TRAINING}.kind"] = "libra.methods.pace:PaceTraining"
    for each in MECHANISMS:
        is_on = each in setup.mechanisms
        if each.key and each.name not in kept and (is_on or value_at(document, each.key)):
            settings[each.key] = is_on
    if FP8 in setup.mechanisms:
        settings |= dict.fromkeys(FP8_KEYS, "fp8")
    return settings | _planner(given, is_off=static or settings["colocate"])


def _plans_micro_batch(given: Resolved) -> bool:
    """Whether the experiment leaves the size of a micro-batch to the memory plan."""
    experiment = given.experiment
    is_open = not experiment.trainer.micro_batch_tokens or is_chosen(given.document, _MICRO_BATCH)
    is_listed = bool(experiment.global_resource_planner.micro_batch_tokens)
    return experiment.trainer.plan_memory and is_open and not is_listed


def same_trajectories(given: Resolved) -> dict[str, Any]:
    """The setting by which every setup trains on the same trajectories, where the admission policy has it."""
    has_it = any(field.name == "beyond_last_step" for field in fields(given.policies["admission"].config))
    return {f"{_ADMISSION}.beyond_last_step": False} if has_it else {}


def _router(setup: Setup, given: Resolved) -> dict[str, Any]:
    """The router's section. Load balancing gets no limit of its own, so that concurrency is the only one."""
    if PACE in setup.mechanisms:
        return {"scheduler_type": "libra.methods.pace:PaceRouter"}
    kind = COST_ROUTER.name if COST_ROUTER in setup.mechanisms else DEFAULT_KINDS["routing"]
    if kind == DEFAULT_KINDS["routing"]:
        strategy = "weighted" if len(set(setup.rollout_tp)) > 1 else "least_connections"
        return {
            "scheduler_type": kind,
            "load_balance_strategy": strategy,
            "max_queue_length": setup.concurrency,
        }
    own = value_at(given.document, _ROUTER) if given.policies["routing"].entry.kind == kind else None
    return {**(own or {}), "scheduler_type": kind}


def _planner(given: Resolved, *, is_off: bool) -> dict[str, Any]:
    """An experiment that replans starts from the setup's split."""
    planner = given.experiment.global_resource_planner
    if not planner.enabled:
        return {}
    if is_off:
        return {f"{PLANNER}.enabled": False, "policies.planning": {}}
    if planner.initial_allocation_strategy == "configured":
        return {}
    return {f"{PLANNER}.initial_allocation_strategy": "configured", f"{PLANNER}.fixed_train_gpus": 0}


def with_settings(document: Document, settings: dict[str, Any]) -> Document:
    """A copy of the experiment with these settings. Raises UserError."""
    document = with_own_engines(ready_for_plan(document))
    apply_overrides(document, settings, "the search")
    return document
