"""The self-test's config: a tiny experiment combined with the user's cluster settings."""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import yaml

from executor.startup.plan import RunPlan, make_plan
from executor.system.launchers.containers import uses_container
from libra.config.document import apply_overrides, load_document, locate_files, mapping_document
from libra.config.launchers import abilities_of
from libra.config.reading.tree import Document
from libra.config.this_machine import find_gpus, hardware_of
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.job.resolve import REAL_RUN, resolve
from libra.job.runnable.vllm import flag_name
from libra.job.sources.env import apply_settings
from libra.system import atomic

EXPERIMENT: Final = "selftest.yaml"
MODEL: Final = "model"
JOIN_TIMEOUT: Final = "global_resource_planner.elastic_hybrid_join_timeout_s"
KV_CACHE: Final = "executor.engines.kv_cache_memory_bytes"
_LAYOUT: Final = "layout.json"
_LAUNCHER: Final = "executor.launcher"
_ENGINE_KEYS: Final = ("python", "host", "ports", "extra_args")
_TIME_LIMITS: Final = (
    *(f"executor.{name}_timeout_s" for name in ("heartbeat", "hang", "trainer", "collective")),
    *(f"executor.engines.{name}_timeout_s" for name in ("startup", "request", "silence")),
    "executor.weight_sync.deadline_s",
    JOIN_TIMEOUT,
)
_SITE_KEYS: Final = (
    "hardware_config",
    "cluster",
    "slurm",
    _LAUNCHER,
    "executor.trainer_python",
    *(f"executor.engines.{key}" for key in _ENGINE_KEYS),
    "heterogeneous_rollout.engine.enforce_eager",
    *_TIME_LIMITS,
)
_EXTRA_ARGS: Final = "executor.engines.extra_args"
_SITE_FLAGS: Final = (
    "--compilation-config",
    "-cc",
    "--disable-custom-all-reduce",
    "--distributed-executor-backend",
    "--moe-backend",
    "--numa-bind",
    "--numa-bind-nodes",
    "--numa-bind-cpus",
)
"""The vLLM flags that depend on the cluster rather than on the model."""
_PROCESSES_ON_A_CPU: Final = 4
_TINY_JOB: Final[dict[str, Any]] = {
    "name": "selftest",
    "model_arch_config": "Qwen3-tiny",
    "batch_size": 24,
    "n_samples": 4,
    "max_concurrent_rollouts": 24,
    # Run on-policy, so that the engine's and trainer's log-probs differ only by rounding.
    "max_head_offpolicyness": 0,
    # Long answers give even a random model some reward in every batch.
    "workload": {
        "kind": "environment",
        "environment": {"kind": "cipher", "num_keys": 2, "answer_length": 16},
    },
    "heterogeneous_rollout.max_model_len": 64,
    "heterogeneous_rollout.engine": {"max_num_seqs": 8, "block_size": 32, "max_num_batched_tokens": 128},
    "executor.sampling.max_new_tokens": 8,
    KV_CACHE: 2**25,
    "executor.trainer": {"max_seq_length_tokens": 64, "optimizer": {"lr": 1e-3}},
    "executor.weight_sync": {"verify_after_sync": True, "deadline_s": 120},
    # Report faults quickly, without restarts that could hide them. The user's own timeouts override these.
    "executor.max_trainer_restarts": 0,
    "executor.trainer_timeout_s": 300,
    "executor.collective_timeout_s": 120,
}
_SMALLEST: Final[dict[str, Any]] = {
    "total_steps": 1,
    "colocate": True,
    "train_gpus": 1,
    "heterogeneous_rollout.instances": [{"tp": 1}],
}


class Layout(NamedTuple):
    """The GPU placement and parallelism of the user's job, as config overrides.

    Attributes:
        settings: The overrides, or empty if the layout is unknown.
        has_experts: Whether the job trains an MoE model.
        missing: The reason why the layout is unknown.
    """

    settings: dict[str, Any]
    has_experts: bool = False
    num_dp_ranks: int = 1
    missing: str = ""


def layout_of(job: Document) -> Layout:
    """Return the job's placement, parallel sizes and weight sync mode, whether configured or planned."""
    if "workload" not in job.tree:
        return Layout({}, missing="it needs a job file with a workload")
    try:
        resolved = resolve(job, REAL_RUN)
        experiment = resolved.experiment
        trainer, colocation = experiment.train_layout(), experiment.colocation_cost()
    except UserError as error:
        return Layout({}, missing=f"the job has no layout yet: {error}")
    instances = experiment.heterogeneous_rollout.instances
    settings: dict[str, Any] = {
        "cluster": asdict(experiment.cluster),
        "colocate": experiment.colocate,
        "train_gpus": experiment.train_gpus,
        "heterogeneous_rollout.instances": [
            {"tp": each.tp, "dp": each.dp, "count": each.count} for each in instances
        ],
        "stream_training": experiment.stream_training,
        "executor.weight_sync.mode": "direct" if resolved.executor.weight_sync.mode == "direct" else "disk",
    }
    if colocation:
        settings["colocated_engines"] = "pause" if colocation.pauses else "sleep"
    if experiment.trainer.fsdp:
        settings["trainer.fsdp"] = True
    else:
        settings |= {
            f"trainer.train_{name}_size": getattr(trainer, name) for name in ("tp", "pp", "cp", "ep")
        }
    return Layout(settings, bool(experiment.model.num_experts), trainer.dp)


@dataclass(frozen=True)
class Site:
    """The cluster under test, with the tiny experiment that the self-test runs on it.

    Attributes:
        document: The experiment's config, with cluster settings but no GPU placement.
        folder: The self-test's output folder.
        left_out: The user's vLLM flags that were dropped as possibly model-specific.
        layout: The placement and parallelism of the user's job.
    """

    document: Document
    folder: Path
    left_out: tuple[str, ...] = ()
    layout: Layout = field(default_factory=lambda: layout_of(Document()))

    @classmethod
    def stored_in(cls, folder: Path) -> "Site":
        """Load a `Site` that `store` saved in `folder`."""
        layout = Layout(**json.loads((folder / _LAYOUT).read_bytes()))
        return cls(load_document(folder / EXPERIMENT), folder, layout=layout)

    def store(self) -> None:
        """Save the experiment config and layout in the self-test's folder."""
        atomic.write_file(self.folder / EXPERIMENT, yaml.safe_dump(self.document.tree), private=True)
        (self.folder / _LAYOUT).write_text(json.dumps(self.layout._asdict()), encoding="utf-8")

    def with_settings(self, settings: dict[str, Any]) -> "Site":
        """Return a copy with the given config overrides applied."""
        document = self.document.copy()
        apply_overrides(document, settings, "the self-test")
        return replace(self, document=document)

    def job(self, settings: dict[str, Any]) -> Document:
        """Return one test run's config. It omits the user's timeout for lent GPUs, which is invalid without loans."""
        return self.with_settings({"global_resource_planner": {}} | settings).document

    def plan(self, settings: dict[str, Any] | None = None) -> RunPlan:
        """Return a run plan, by default for one trainer rank and one engine.

        This needs neither vLLM nor a model. Raises UserError if the config is invalid.
        """
        return make_plan(resolve(self.job(_SMALLEST | (settings or {})), REAL_RUN), on_paper=True)

    def join_timeout_s(self) -> float:
        """Return the timeout for a GPU lent by rollout to join the trainer, as the user set it or by default."""
        job = resolve(self.with_settings(_SMALLEST).document, REAL_RUN)
        return job.experiment.global_resource_planner.elastic_hybrid_join_timeout_s

    def largest_plan(self) -> RunPlan:
        """Return a run plan that needs at least as much host memory as any check.

        This sizes the memory request of a Slurm job that shares its nodes.
        """
        num_gpus = self.plan().layout.gpus_per_node
        instances = [{"tp": 1, "count": num_gpus}]
        return self.plan({"train_gpus": num_gpus, "heterogeneous_rollout.instances": instances})

    def on_this_host(self) -> "Site":
        """Return a copy restricted to this host, as a fallback after a cluster-level check fails.

        Raises UserError if this host has no working GPU.
        """
        plan = self.plan()
        num_gpus = plan.layout.gpus_per_node
        if plan.layout.on_gpus:
            num_gpus = min(num_gpus, len(find_gpus() or []))
        if not num_gpus:
            raise UserError("this host has no working GPU; fix the first failure")
        settings: dict[str, Any] = {"cluster": {"num_nodes": 1, "gpus_per_node": num_gpus}}
        if not uses_container(plan.slurm):  # Only Slurm steps run inside the container.
            settings[_LAUNCHER] = "local"
        return self.with_settings(settings)


def read_site(
    experiment: Path | None, sets: Sequence[str], launcher: str | None, folder: Path, with_layout: bool = True
) -> Site:
    """Build the self-test's config from the user's cluster settings, raising UserError if invalid.

    Only the keys that describe the hosts (`_SITE_KEYS`) are copied from the user's config.

    Args:
        experiment: The user's YAML config. Environment variables and `sets` override it.
        sets: The `--set` assignments.
        with_layout: Whether to also resolve the user's GPU layout, which may need a planner search.
    """
    for assignment in sets:
        _check_key(assignment.partition("=")[0].strip())
    given = load_document(experiment) if experiment else Document()
    if "fleet" in given.tree:
        raise UserError(
            "is a fleet", place=str(experiment), fix="name the experiment of one of its pipelines"
        )
    apply_settings(given, [*sets, *([f"{_LAUNCHER}={launcher}"] if launcher else [])], "executor")
    document = mapping_document(_TINY_JOB).copy()
    document.source, document.directory = given.source, given.directory
    for key in _SITE_KEYS:
        if (value := value_at(given, key)) is not None:
            document.replace(key, value, origin_at(given, key))
    is_for_the_test = any(each.partition("=")[0].strip() == _EXTRA_ARGS for each in sets)
    left_out = () if is_for_the_test else _keep_site_arguments(document)
    locate_files(document.tree, document)
    _fill_hardware(document)
    dtype = "float32" if document.tree.get("hardware_config") == "CPU" else "bfloat16"
    own = {"executor.engines.dtype": dtype, "executor.trainer.dtype": dtype, "slurm.max_requeues": 0}
    site = Site(document, folder, left_out).with_settings(own | {"executor.model_path": str(folder / MODEL)})
    site.plan()
    site.join_timeout_s()  # A bad value is refused before any check runs.
    if not with_layout:
        return site
    for key in ("hardware_config", "cluster"):  # Resolve the job's layout for the hosts under test.
        given.replace(key, document.tree[key], origin_at(document, key))
    return replace(site, layout=layout_of(given))


def _keep_site_arguments(document: Document) -> tuple[str, ...]:
    """Remove the user's vLLM flags that may be model-specific, with their values, and return their names."""
    given = value_at(document, _EXTRA_ARGS)
    if not isinstance(given, list):  # Config validation reports other types.
        return ()
    kept: list[str] = []
    left_out: list[str] = []
    is_kept = False
    for word in map(str, cast(list[object], given)):
        if flag := re.match(r"--?[a-zA-Z][\w-]*", word):
            is_kept = flag_name(flag[0]) in _SITE_FLAGS
            left_out += [flag[0]] * (not is_kept)
        kept += [word] * is_kept
    document.replace(_EXTRA_ARGS, kept, origin_at(document, _EXTRA_ARGS))
    return tuple(left_out)


def _check_key(key: str) -> None:
    if not any(key == each or key.startswith(f"{each}.") for each in _SITE_KEYS):
        raise UserError(
            "the self-test runs a job of its own",
            place=f"--set {key}",
            fix=f"set only {', '.join(_SITE_KEYS)}",
        )


def _fill_hardware(document: Document) -> None:
    abilities = abilities_of(value_at(document, _LAUNCHER))
    if not abilities.starts_engines:
        raise UserError("the self-test starts its own engines", key=_LAUNCHER, fix="add --launcher local")
    missing = [key for key in ("hardware_config", "cluster") if key not in document.tree]
    if missing and abilities.spans_nodes:
        raise UserError(
            "is required on a cluster",
            key=missing[0],
            fix="name a job file that has it, such as with hardware_config: H100 and "
            "cluster: {num_nodes: 2, gpus_per_node: 8}",
        )
    gpus = [] if document.tree.get("hardware_config") == "CPU" else find_gpus() or []
    found = {
        "hardware_config": hardware_of(gpus[0]["name"], gpus[0]["total_gib"]) if gpus else "CPU",
        "cluster": {"num_nodes": 1, "gpus_per_node": len(gpus) or _PROCESSES_ON_A_CPU},
    }
    apply_overrides(document, {key: found[key] for key in missing}, "this machine")
