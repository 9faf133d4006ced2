"""Validation of the Hydra callback's settings, and the controller config for a verl job."""

import json
import math
import re
import sys
import warnings
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import reduce
from importlib import import_module
from pathlib import Path, PurePath
from typing import Any, Final

from libra.config.document import apply_overrides, load_document
from libra.config.model_files import locate_model
from libra.config.reading.tree import Document
from libra.config.this_machine import find_gpus, hardware_of
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.core.ids import EndReason
from libra.cost.gpu_config import is_gpu_path, read_gpu_file
from libra.cost.hardware import catalogue_name, find_gpu, find_model
from libra.frameworks.hosted import HostedJob, by_key_path
from libra.frameworks.settings import leaves
from libra.frameworks.verl import MODEL_KEY
from libra.frameworks.verl.keys import MAIN
from libra.job.choices import fill
from libra.job.policies.requirements import check_router
from libra.job.policies.snapshots import CapturedPolicies, check_can_travel, own_policies
from libra.job.resolve import resolve
from libra.job.resolved import Resolved
from libra.job.sources.arguments import put_policies
from libra.record.manifest import RECORDED_PACKAGES, RunInfo, package_versions
from libra.system.attempts import HOST_JOB_FILE
from libra.system.secrets import without_secrets

PLACE: Final = "hydra.callbacks.libra"
TESTED_VERSIONS: Final = ("0.9.1", "0.10.0")
_ROLLOUT: Final = "actor_rollout_ref.rollout"
MANAGER_KEY: Final = f"{_ROLLOUT}.agent.agent_loop_manager_class"
HOOKS: Final = {
    "verl.trainer.ppo.v1.agent_loop_tq": (
        "AgentLoopManagerTQ._init_agent_loop_workers",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_prompt",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_agent_loop",
        "AgentLoopWorkerTQ.__ray_actor_class__._agent_loop_postprocess",
    ),
    "verl.workers.rollout.llm_server": (
        "LLMServerClient.generate",
        "LLMServerClient._acquire_server",
        "LLMServerClient._release_server",
    ),
    "verl.workers.rollout.router": ("GlobalRequestLoadBalancer.acquire_server",),
}
"""The verl methods that `hooks.py` overrides or calls. A fork may lack one despite a tested version number."""
_ROUTING_HOOKS: Final = ("LLMServerClient._release_server", "GlobalRequestLoadBalancer.acquire_server")
_FOR_RECORDING: Final[dict[str, tuple[Any, str]]] = {
    "trainer.use_v1": (True, "Libra extends the V1 trainer"),
    MANAGER_KEY: (None, "Libra brings its own manager"),
}
"""The verl settings that recording requires, as key: (value, reason)."""
_FOR_ROUTING: Final[dict[str, tuple[Any, str]]] = {
    "trainer.v1.trainer_mode": ("sync", "Libra routes only for the synchronous trainer"),
    f"{_ROLLOUT}.name": ("vllm", "Libra routes only to vLLM's engines"),
    f"{_ROLLOUT}.data_parallel_size": (1, "a router takes a server for one engine"),
    f"{_ROLLOUT}.pipeline_model_parallel_size": (1, "Libra does not model pipelined engines"),
    f"{_ROLLOUT}.disaggregation.enabled": (False, "a router takes a server for one engine"),
    f"{_ROLLOUT}.full_determinism": (False, "Libra's routing depends on timing"),
    f"{_ROLLOUT}.router_config_path": (None, "Libra would override that router"),
}
_REMOVE: Final = f"remove {PLACE} from the command"
_INSTALL: Final = f"install verl=={TESTED_VERSIONS[-1]}, or {_REMOVE}"

OWN_ROUTING: Final = "verl"
"""The `policy` value that leaves routing to verl, so that Libra only records."""
_ROUTING_ONLY: Final = {
    "train_gpus": 0,
    "colocate": False,
    "max_concurrent_rollouts": 10**9,
    "policies.recovery": {"max_turn_failures": 1, "max_failure_rate": 0.99},
    "workload": {"kind": "run", "path": "."},
}
"""Overrides that limit the controller to routing, since verl trains, starts all samples at once and never retries."""
_MAY_BE_SECRET: Final = re.compile(
    r"(^|\.)(env|env_vars|\w*headers|reward_kwargs|ray_kwargs|sandbox_fusion)\."
    r"|secret|passw|credential|cookie|bearer|(^|[._-])(pwd|pass|auth|authorization|sig)($|[._-])"
    r"|^(?!data\.(prompt|reward_fn|image|video|audio)_key$).*(key|token)s?$",
    re.IGNORECASE,
)
"""The keys whose strings are never recorded. No run resumes from the record, so it can lose more than secrets."""
_SHARED_FILES: Final = ("cmlfq_warm_start_tree", "cmlfq_tree_path", "cmlfq_shared_load_dir")
_CONFIG_WITHOUT_COST_MODEL: Final = {
    "name": "verl, not priced",
    "hardware_config": "A800",
    "model_arch_config": "Qwen3-14B",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "n_samples": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 1}], "max_model_len": 40_960},
}
"""Placeholders for a job that the cost model cannot describe, so that it can still be recorded."""


def check_program() -> None:
    """Raise UserError unless this process runs verl's V1 trainer, directly or through a user's script.

    Checking the config is not enough, because verl's other entry points inherit the V1 settings without using
    them.
    """
    main = sys.modules["__main__"]
    path = PurePath(getattr(main, "__file__", None) or "this program")
    name = main.__spec__.name if getattr(main, "__spec__", None) and main.__spec__ else str(path)
    is_command = name == MAIN or path.with_suffix("").parts[-3:] == tuple(MAIN.split("."))
    calls_command = getattr(getattr(main, "main", None), "__module__", "") == MAIN
    if not (is_command or calls_command or hasattr(main, "TaskRunnerV1")):
        raise UserError(
            f"{name} does not run verl's V1 trainer, which Libra extends",
            place=PLACE,
            fix=f"start {MAIN}, whose trainer.v1.trainer_mode has the asynchronous modes, or {_REMOVE}",
        )


def check_verl(*, routes: bool = True) -> str:
    """Return the installed verl's version, or raise UserError if verl lacks a method that Libra needs.

    If Libra is to route requests (`routes`), an untested version is an error too.
    """
    version = str(import_module("verl").__version__)
    if routes and version not in TESTED_VERSIONS:
        raise UserError(f"routing has not been tested with verl {version}", fix=_INSTALL)
    for module, names in HOOKS.items():
        for name in names if routes else [each for each in names if each not in _ROUTING_HOOKS]:
            try:
                # On import, verl warns about missing backends.
                with warnings.catch_warnings(action="ignore"):
                    reduce(getattr, name.split("."), import_module(module))
            except (ImportError, AttributeError) as error:
                raise UserError(f"this verl lacks the hook {module}.{name} ({error})", fix=_INSTALL) from None
    return version


def check_settings(config: Mapping[str, Any], *, routes: bool) -> None:
    """Raise UserError if a verl setting prevents recording, or prevents routing when `routes` is true."""
    values = {".".join(path): value for path, value in leaves(config)}
    for key, (wanted, why) in (_FOR_RECORDING | _FOR_ROUTING if routes else _FOR_RECORDING).items():
        if (value := values.get(key)) != wanted:
            otherwise = ", or leave out policy to record only" if key in _FOR_ROUTING else ""
            raise UserError(
                f"is {json.dumps(value)}, but {why}",
                key=key,
                fix=f"set it to {json.dumps(wanted)}{otherwise}",
            )


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of Libra's Hydra callback for verl, described in docs/how-to/verl.md."""

    out: str
    policy: str = OWN_ROUTING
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
    """The validated configuration for recording a verl job, and optionally routing its requests.

    Attributes:
        document: The config tree of Libra's controller, with a snapshot of the user's policy code.
        simulated: The contents of `job.json`, from which the job can be simulated.
        routes: Whether Libra routes requests as well as recording them.
        unpriced: Why the cost model cannot describe the job, or "" if it can.
    """

    out: Path
    document: Document
    simulated: dict[str, Any]
    timeout_s: float
    has_counters: bool
    routes: bool = True
    unpriced: str = ""

    def resolved(self) -> Resolved:
        """Return the controller's fully resolved experiment config."""
        return resolve(self.document, {})

    def info(self) -> RunInfo:
        """Return the run record's metadata, marked as interrupted in advance in case the job is killed."""
        resolved, packages = self.resolved(), package_versions((*RECORDED_PACKAGES, "verl", "ray", "vllm"))
        seed, policies = resolved.experiment.seed, resolved.policy_hashes()
        return RunInfo(
            "executor", resolved.tree(), seed, EndReason.INTERRUPTED, policies=policies, packages=packages
        )

    def files(self) -> dict[str, bytes]:
        """Return the extra files to store in the run record, by name."""
        return {HOST_JOB_FILE: json.dumps(self.simulated, indent=2, default=str).encode()}

    def notes(self) -> list[str]:
        """Return startup log lines that state whether Libra routes or only records, and any limitations."""
        if not self.routes:
            notes = [f"recording into {self.out}"]
            if (version := self.simulated["verl_version"]) not in TESTED_VERSIONS:
                notes.append(
                    f"WARNING: verl {version} has the hooks that recording needs, but has not been tested"
                )
            if self.unpriced:
                notes.append(
                    f"WARNING: the job is recorded, but cannot be modelled as it is: {self.unpriced}"
                )
            return notes
        entry = self.resolved().policies["routing"].entry
        notes = [f"routing with {entry.kind}, and recording into {self.out}", *check_router(entry)]
        if not self.has_counters:
            notes.append(
                "the policy gets no MetricsSampled; for that, set actor_rollout_ref.rollout.disable_log_stats=false"
            )
        return notes


def plan_job(given: Mapping[str, Any], config: Mapping[str, Any], version: str = TESTED_VERSIONS[-1]) -> Job:
    """Validate the Hydra callback's settings and routing policy, and return the job's configuration.

    Failure to detect the hardware or model, or to build a cost model, is an error only if Libra is to route
    requests.

    Args:
        given: The callback's settings.
        config: verl's configuration.
        version: The installed verl version.

    Raises:
        UserError: If a setting is invalid.
        PolicyError: If the policy's constructor fails.
    """
    settings = validate(Settings, dict(given), Document(source=PLACE))
    routes = settings.policy != OWN_ROUTING
    check_settings(config, routes=routes)
    costs = _costs(settings)
    hosted = HostedJob(version, without_secrets(dict(config), under=_MAY_BE_SECRET), _hardware(settings))
    hosted = replace(hosted, model=_model(settings, hosted))
    unpriced = ""
    try:
        document = _with_policy(_with_engines(hosted, costs), settings)
    except Exception as error:
        if routes:
            raise
        # This still rejects an invalid `config`.
        document = _with_policy(Document(deepcopy(_CONFIG_WITHOUT_COST_MODEL)), settings)
        hosted, unpriced = replace(hosted, is_priced=False), str(error) or repr(error)
    out = Path(settings.out).absolute()
    return Job(out, document, hosted.stored(), settings.timeout_s, hosted.has_counters, routes, unpriced)


def _with_engines(hosted: HostedJob, costs: Document) -> Document:
    """Add the verl job's rollout engine settings to `costs`, the user's cost model config, and return it."""
    if hosted.hardware is None:
        problem = "is required, because this machine has no GPU to look at"
        raise UserError(problem, place=PLACE, key="hardware", fix="name the job's, as in hardware: H100")
    job = hosted.job()
    tree = hosted.cost_model(job).rollout_experiment(job).tree
    del tree["sim"]
    fill(costs, by_key_path(tree), "verl's settings")
    return costs


def _with_policy(document: Document, settings: Settings) -> Document:
    apply_overrides(document, deepcopy(_ROUTING_ONLY), "verl's settings")
    # In a pair, the name selects only a router, not a whole method, which verl could not run.
    put_policies(document, {"routing": (settings.policy, None)}, settings.config)
    if entries := own_policies(document):
        captured = CapturedPolicies(entries)
        check_can_travel(captured.snapshot)
        document = replace(document, policies=captured)
    resolved = resolve(document, {})
    resolved.experiment.rollout_costs()  # The driver needs the cost model for the KV cache size.
    _check_policy(resolved)
    return document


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


def _hardware(settings: Settings) -> str | dict[str, Any] | None:
    """Return the configured or detected GPU, as a built-in GPU name or as specs, or None if unknown."""
    if not settings.hardware:
        gpus = find_gpus()
        with suppress(UserError):
            return hardware_of(gpus[0]["name"], gpus[0]["total_gib"]) if gpus else None
        return None
    try:
        hardware = (
            read_gpu_file(Path(settings.hardware)) if is_gpu_path(settings.hardware) else settings.hardware
        )
        find_gpu(hardware)
    except UserError as error:
        raise UserError(error, place=PLACE, key="hardware") from None
    return hardware


def _model(settings: Settings, hosted: HostedJob) -> str | dict[str, Any] | None:
    """Return the model as a built-in model name or as config values.

    Unlike a local path, either lets the job be simulated on another machine. An unknown model raises UserError,
    unless `settings.model` is unset and the job uses verl's own routing, in which case the result is None.
    """
    try:
        keys = locate_model({"base": settings.model or hosted.settings().peek(MODEL_KEY)}, Path())
        return catalogue_name(find_model(keys)) or keys
    except UserError as error:
        if not settings.model and settings.policy == OWN_ROUTING:
            return None
        fix = "give a config.json, or the nearest model of the catalogue, as in model: Qwen3-8B"
        raise UserError(error.statement, place=PLACE, key="model", fix=fix) from None
