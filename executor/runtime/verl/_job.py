"""Translates the settings of a verl job, and those that its command gives to Libra, into an experiment."""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeAlias

from libra.config._models.hub_config import locate_model
from libra.config._sources.arguments import put_policies
from libra.config.document import Document, apply_overrides, load_document
from libra.config.job._this_machine import find_gpus, hardware_of
from libra.config.policies._snapshots import CapturedPolicies, check_can_travel, own_policies
from libra.config.policies._verl_host import check_router
from libra.config.resolve import Resolved, resolve
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.cost.hardware import catalogue_name, find_model
from libra.record.manifest import RECORDED_PACKAGES, RunInfo, package_versions
from libra.system.attempts import HOST_JOB_FILE

VerlSetting: TypeAlias = Callable[[str], Any]
"""Returns the value at a key path of verl's configuration, or None."""

PLACE: Final = "hydra.callbacks.libra"
POLL_S: Final = 1.0
_ACTOR, _MODEL, _ROLLOUT = (f"actor_rollout_ref.{name}" for name in ("actor", "model", "rollout"))
MANAGER_KEY: Final = f"{_ROLLOUT}.agent.agent_loop_manager_class"
_REQUIRED: Final[dict[str, tuple[Any, str]]] = {
    "trainer.use_v1": (True, "Libra extends the V1 trainer"),
    "trainer.v1.trainer_mode": ("sync", "Libra has run only with the synchronous trainer"),
    f"{_ROLLOUT}.name": ("vllm", "Libra knows only vLLM's engines"),
    f"{_ROLLOUT}.data_parallel_size": (1, "Libra takes a server for one engine"),
    f"{_ROLLOUT}.pipeline_model_parallel_size": (1, "Libra does not model pipelined engines"),
    f"{_ROLLOUT}.disaggregation.enabled": (False, "Libra takes a server for one engine"),
    f"{_ROLLOUT}.full_determinism": (False, "Libra's routing depends on timing"),
    f"{_ROLLOUT}.router_config_path": (None, "Libra would override that router"),
    MANAGER_KEY: (None, "Libra brings its own manager"),
}
"""The value that each of these settings of verl must have, and why."""
_ROUTING_ONLY: Final = {
    "train_gpus": 0,
    "colocate": False,
    "max_concurrent_rollouts": 10**9,
    "policies.recovery": {"max_turn_failures": 1, "max_failure_rate": 0.99},
    "workload": {"kind": "run", "path": "."},
}
"""verl trains, starts every sample at once and does not retry a failed call, so the controller only routes."""
_SHARED_FILES: Final = ("cmlfq_warm_start_tree", "cmlfq_tree_path", "cmlfq_shared_load_dir")


@dataclass(frozen=True, slots=True)
class Settings:
    """What verl's command gives to Libra. docs/how-to/verl.md describes each."""

    out: str
    policy: str = "verl"
    config: dict[str, Any] = field(default_factory=dict[str, Any])
    hardware: str = ""
    model: str = ""
    costs: str = ""
    timeout_s: float = 60.0

    def __post_init__(self) -> None:
        if not self.out:
            raise ValueError("out must name the folder for the record")
        if not 0 < self.timeout_s < math.inf:
            raise ValueError(f"timeout_s must be above 0, got {self.timeout_s:g}")


@dataclass(frozen=True, slots=True)
class Job:
    """A checked job. document: the controller's experiment, with the snapshot of the user's policy.

    simulated: the settings, by key path, under which the simulator plays this job.
    """

    out: Path
    document: Document
    simulated: dict[str, Any]
    timeout_s: float
    has_counters: bool

    def resolved(self) -> Resolved:
        """Return the controller's experiment."""
        return resolve(self.document, {})

    def info(self) -> RunInfo:
        """Return the manifest of the record, as it is if the job is killed."""
        resolved, packages = self.resolved(), package_versions((*RECORDED_PACKAGES, "verl", "ray", "vllm"))
        seed, policies = resolved.experiment.seed, resolved.policy_hashes()
        return RunInfo(
            "executor", resolved.tree(), seed, EndReason.INTERRUPTED, policies=policies, packages=packages
        )

    def files(self) -> dict[str, bytes]:
        """Return what the record keeps beside its tables."""
        return {HOST_JOB_FILE: json.dumps(self.simulated, indent=2).encode()}

    def notes(self) -> list[str]:
        """Say who routes, and what the policy has to do without."""
        entry = self.resolved().policies["routing"].entry
        notes = [f"routing with {entry.kind}, and recording into {self.out}", *check_router(entry)]
        if not self.has_counters and entry.kind != "verl":
            notes.append(
                f"the policy gets no MetricsSampled; for that, set {_ROLLOUT}.disable_log_stats=false"
            )
        return notes


def plan_job(given: Mapping[str, Any], verl: VerlSetting) -> Job:
    """Check the settings and the policy. Raises UserError, and PolicyError for a constructor that fails."""
    settings = validate(Settings, dict(given), Document(source=PLACE))
    for key, (wanted, why) in _REQUIRED.items():
        if (value := verl(key)) != wanted:
            raise UserError(
                f"is {json.dumps(value)}, but {why}", key=key, fix=f"set it to {json.dumps(wanted)}"
            )
    simulated = {"hardware_config": _hardware(settings), "model_arch_config": _model(settings, verl)}
    simulated |= _rollout_settings(verl)
    document = _costs(settings)
    apply_overrides(document, simulated | _ROUTING_ONLY, "verl's settings")
    put_policies(document, {"routing": settings.policy}, settings.config)
    if entries := own_policies(document):
        captured = CapturedPolicies(entries)
        check_can_travel(captured.snapshot)
        document = replace(document, policies=captured)
    _check_policy(resolve(document, {}))
    has_counters = not verl(f"{_ROLLOUT}.disable_log_stats")
    simulated |= _trainer_settings(verl) | {"sim.metrics_period_s": POLL_S * has_counters}
    return Job(Path(settings.out).absolute(), document, simulated, settings.timeout_s, has_counters)


def _check_policy(resolved: Resolved) -> None:
    router = resolved.policies["routing"]
    check_router(router.entry)
    if columns := resolved.build_controller().prompt_columns:
        problem = f"asks for the prompt columns {', '.join(columns)}, which it cannot get in a verl job"
        raise UserError(problem, place=router.entry.kind, fix="choose another policy")
    for name in _SHARED_FILES:
        if getattr(router.config, name, ""):
            raise UserError("has no effect in a verl job", place=PLACE, key=f"config.{name}", fix="remove it")


def _costs(settings: Settings) -> Document:
    document = load_document(Path(settings.costs)) if settings.costs else Document()
    if others := sorted(document.tree.keys() - {"cost"}):
        fix = "give a file with only `cost`, as the command `calibrate` writes it"
        raise UserError("is taken from verl's settings", place=settings.costs, key=others[0], fix=fix)
    return document


def _hardware(settings: Settings) -> str | dict[str, Any]:
    if settings.hardware:
        return settings.hardware
    if not (gpus := find_gpus()):
        problem = "is required, because this machine has no GPU to look at"
        raise UserError(problem, place=PLACE, key="hardware", fix="name the job's, as in hardware: H100")
    return hardware_of(gpus[0]["name"], gpus[0]["total_gib"])


def _model(settings: Settings, verl: VerlSetting) -> str | dict[str, Any]:
    """Return a catalogue name or the model's keys, so that the record can be simulated on another machine."""
    try:
        keys = locate_model({"base": settings.model or verl(f"{_MODEL}.path")}, Path())
        return catalogue_name(find_model(keys)) or keys
    except UserError as error:
        fix = "give a config.json, or the nearest model of the catalogue, as in model: Qwen3-8B"
        raise UserError(error.statement, place=PLACE, key="model", fix=fix) from None


def _rollout_settings(verl: VerlSetting) -> dict[str, Any]:
    nodes, per_node = verl("trainer.nnodes"), verl("trainer.n_gpus_per_node")
    tp, group_size = verl(f"{_ROLLOUT}.tensor_model_parallel_size"), verl(f"{_ROLLOUT}.n")
    batch_size = verl("data.train_batch_size") * group_size
    context_tokens = verl(f"{_ROLLOUT}.prompt_length") + verl(f"{_ROLLOUT}.response_length")
    engine = ("max_num_seqs", "max_num_batched_tokens", "enable_prefix_caching", "enforce_eager")
    return {
        "name": "verl",
        "cluster.num_nodes": nodes,
        "cluster.gpus_per_node": per_node,
        "n_samples": group_size,
        "batch_size": batch_size,
        "max_concurrent_rollouts": batch_size,
        "max_head_offpolicyness": 0,
        "cost.profile": "verl",
        "heterogeneous_rollout.instances": [{"tp": tp, "count": nodes * per_node // tp}],
        "heterogeneous_rollout.max_model_len": context_tokens + 1,
        "heterogeneous_rollout.gpu_memory_utilization": verl(f"{_ROLLOUT}.gpu_memory_utilization"),
        **{
            f"heterogeneous_rollout.engine.{name}": verl(f"{_ROLLOUT}.{name}")
            for name in (*engine, "scheduling_policy")
        },
    }


def _trainer_settings(verl: VerlSetting) -> dict[str, Any]:
    return {
        "colocate": True,
        "train_gpus": verl("trainer.nnodes") * verl("trainer.n_gpus_per_node"),
        "trainer.fsdp": verl(f"{_ACTOR}.strategy") != "megatron",
        "trainer.reference_model": bool(verl(f"{_ACTOR}.use_kl_loss") or verl("algorithm.use_kl_in_reward")),
        "sim.host": "verl",
    }
