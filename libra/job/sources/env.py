"""Config overrides from environment variables, with the precedence file < environment < `--set`.

Only the command-line tools apply them. A run stores the resulting config, so a replay never reads the
environment. An empty variable counts as unset. Variables that the current program, workload or router does
not use are ignored without validation, because shells keep exports from earlier jobs. Notes list variable
names, never values.

`LIBRA_CPU_SCALE` shrinks a GPU experiment to a CPU smoke test. The test keeps the number of nodes, but runs a tiny
model.
"""

import difflib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias, cast

from libra.config.document import apply_overrides, apply_sets
from libra.config.install_paths import manual_page
from libra.config.reading.short_keys import expand_short_keys
from libra.config.reading.tree import DEFAULT, Document, Rank, Tree
from libra.config.schema import ClusterConfig
from libra.config.unchecked import has_key, origin_at, router_defaults, value_at
from libra.config.validate import validate
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.cost.hardware import catalogue_name, catalogue_name_of_hub_id, find_model
from libra.cost.model_config import is_hub_id
from libra.job.choices import fill
from libra.job.loading.adapter import base_model
from libra.job.loading.steps import is_real_job
from libra.job.resolved import to_plain
from libra.job.sources.env_table import (
    CPU_SCALE,
    FORCED_TP_LIST,
    INITIAL_TP_LIST,
    MODEL_PATH,
    PLANNER,
    REFUSALS,
    ROLLOUT,
    ROUTER,
    SCHEDULER_TYPE,
    TASKS,
    VARIABLES,
    Refusal,
    Variable,
)

Program: TypeAlias = Literal["sim", "executor"]

_OUR_PREFIXES: Final = ("GRP_", "CMLFQ_")
"""Prefixes reserved by Libra. An unknown variable with one of them is an error."""
_SHARED_PREFIXES: Final = ("MEGATRON_", "ROLLOUT_", "R2E_")
"""Prefixes that other programs may use too. An unknown variable with one of them only causes a warning."""

ON_CPU: Final[dict[str, Any]] = {
    "hardware_config": "CPU",
    "model_arch_config": "Qwen3-tiny",  # The only model with a CPU cost calibration.
    "cost.rollout.calibrations": [],
    f"{ROLLOUT}.engine.block_size": 32,
    f"{ROLLOUT}.engine.max_num_seqs": 32,
    f"{ROLLOUT}.engine.max_num_batched_tokens": 2048,
    "executor.engines.dtype": "float32",
    "executor.engines.kv_cache_memory_bytes": 1 << 26,
    "executor.trainer.dtype": "float32",
    "executor.trainer.grpo.max_empty_batches": 1_000_000,  # A randomly initialized model earns no reward.
}
"""The overrides for a CPU smoke test, applied after other environment variables and before `--set`."""

_NODE: Final = "cluster.gpus_per_node"
_PLANNER_SIZE_KEYS: Final = (
    "force_train_gpus",
    "fixed_train_gpus",
    "runtime_training_pool_target_gpus",
    "min_train_gpus",
    "min_rollout_gpus",
    "allocation_granularity_gpus",
    "force_rollout_tp_list",
    "rollout_node_tp_pattern",
    "elastic_hybrid_replica_size_gpus",
    "elastic_hybrid_min_rollout_gpus",
)
_SIZES: Final = (
    _NODE,
    "train_gpus",
    "trainer.train_tp_size",
    "executor.trainer.train_tp_size",
    "trainer.train_ep_size",
    "executor.trainer.train_ep_size",
    f"{ROLLOUT}.instances",
    *(f"{PLANNER}.{name}" for name in _PLANNER_SIZE_KEYS),
)
_CHOICES: Final = (f"{PLANNER}.allowed_rollout_tp", f"{PLANNER}.allowed_train_tp")
"""The keys that list allowed TP sizes, which must stay free of duplicates."""


_BUCKETS: Final = f"{ROUTER}.cmlfq_buckets"


@dataclass(frozen=True, slots=True)
class _Readers:
    """The program, workload and router in use, which determine the environment variables that apply.

    Attributes:
        workload: The `kind` of the task environment.
        router: The names of the router's settings.
        is_real_job: Whether this is a training job, for which the simulator also reads `executor` settings.
    """

    program: Program
    workload: Any
    router: frozenset[str]
    is_real_job: bool

    def read_key(self, key: str) -> bool:
        section, _, name = key.rpartition(".")
        if section == ROUTER:
            return key == SCHEDULER_TYPE.keys or name in self.router
        return self.program == "executor" or self.is_real_job or not key.startswith("executor.")

    def read(self, row: Variable) -> bool:
        if row.workload:
            return row.workload == self.workload
        if not row.keys:
            return self.program == "executor"
        return row is MODEL_PATH or any(map(self.read_key, row.keys.split()))


def apply_settings(
    document: Document,
    sets: Sequence[str],
    program: Program,
    variables: Mapping[str, str] | None = None,
) -> list[Finding]:
    """Apply environment variables, then `--set` assignments, and return notes and warnings for stderr.

    Args:
        variables: Replaces `os.environ`.

    Raises:
        UserError: If a variable or assignment is invalid.
    """
    ambient = os.environ if variables is None else variables  # noqa: TID251 - this is the place that reads it
    texts = {name: text.strip() for name, text in ambient.items() if text.strip() and is_looked_at(name)}
    readers = _readers(document, sets, program, texts)
    warnings = [
        line
        for name in sorted(texts.keys() - VARIABLES)
        for line in _check_unsupported_variable(name, readers)
    ]
    given = [row for row in VARIABLES.values() if row.name in texts]
    values = {row.name: _value(row, texts[row.name]) for row in given if readers.read(row)}
    _drop_other_routers_settings(document, readers)
    _apply(document, values, readers)
    if scale := values.get(CPU_SCALE.name):
        apply_overrides(document, ON_CPU, CPU_SCALE.origin)
    apply_sets(document, sets)
    expand_short_keys(document)
    _sync_linked_keys(document, given)
    if MODEL_PATH.name in values:
        _set_arch_from_model_path(document, base_model(values[MODEL_PATH.name], Path()), readers)
    _check_tp_lists(document)
    origins = set(document.origins.values())
    used = [row.name for row in given if row.origin in origins or (not row.keys and row.name in values)]
    if scale:
        shrink(document, scale)
    unused = [row.name for row in given if row.name not in used]
    summaries = (("set by the environment", used), ("exported, but overridden or not read here", unused))
    notes = [Finding.note("variables", f"{what}: {', '.join(names)}") for what, names in summaries if names]
    return [*notes, *warnings]


def is_looked_at(name: str) -> bool:
    """Return whether this environment variable may change the config or trigger a warning or error."""
    return (
        name in VARIABLES
        or name.startswith(_OUR_PREFIXES + _SHARED_PREFIXES)
        or _find_unsupported(name) is not None
    )


def _find_unsupported(name: str) -> Refusal | None:
    return next((row for row in REFUSALS if any(_matches(name, each) for each in row.names.split())), None)


def _matches(name: str, pattern: str) -> bool:
    """Return whether `name` matches a shell pattern. Plain names are compared directly, for speed."""
    return name == pattern if pattern.isidentifier() else fnmatchcase(name, pattern)


def _readers(document: Document, sets: Sequence[str], program: Program, texts: Mapping[str, str]) -> _Readers:
    """Determine the workload and router that will be in effect after all overrides."""
    final = document.copy()
    if SCHEDULER_TYPE.name in texts:
        final.replace(SCHEDULER_TYPE.keys, texts[SCHEDULER_TYPE.name], SCHEDULER_TYPE.origin)
    apply_sets(final, sets)
    workload = value_at(final, f"{TASKS}.kind")
    return _Readers(program, workload, frozenset(router_defaults(final)), is_real_job(final))


def _check_unsupported_variable(name: str, readers: _Readers) -> Iterator[Finding]:
    """Yield a warning or raise UserError for an unknown or unsupported environment variable.

    A variable that only another workload would read is ignored.
    """
    refusal = _find_unsupported(name)
    if refusal is None:
        nearest = difflib.get_close_matches(name, VARIABLES, n=1, cutoff=0.0)[0]
        line = f"${name}: no such variable; the nearest is {nearest} ({manual_page('reference/environment')} has all)"
        is_error = name.startswith(_OUR_PREFIXES)
    elif refusal.workload in ("", readers.workload):
        line, is_error = f"${name}: not supported, unset it: {refusal.reason}", not refusal.is_shared
    else:
        return
    if is_error:
        raise UserError(line)
    yield Finding.warning("unknown_variable", line)


def _value(row: Variable, text: str) -> Any:
    try:
        return row.kind.read(text)
    except (ValueError, KeyError):
        given = "" if "@" in text else f", not {text[:40]!r}"  # A URL may contain a password.
        raise UserError(f"{row.origin}: must be {row.kind.wanted}{given}") from None


def _drop_other_routers_settings(document: Document, readers: _Readers) -> None:
    """Remove the config file's router settings that the router chosen by an override does not accept.

    A user who chooses another router cannot want the settings that only the file's router has.
    """
    for name in router_defaults(document).keys() - readers.router - {"scheduler_type"}:
        document.remove(f"{ROUTER}.{name}")


def _apply(document: Document, values: Mapping[str, Any], readers: _Readers) -> None:
    for name, value in values.items():
        row = VARIABLES[name]
        for key in filter(readers.read_key, row.keys.split()):
            document.replace(key, value, row.origin)
        if value:
            fill(
                document,
                {key: each for key, each in row.implies.items() if readers.read_key(key)},
                row.origin,
            )


def _sync_linked_keys(document: Document, rows: Sequence[Variable]) -> None:
    """Keep config keys equal if one environment variable sets them all.

    If `--set` overrides the variable's first key, the new value is copied to its other keys, which would
    otherwise contradict it.
    """
    for row in rows:
        first, _, others = row.keys.partition(" ")
        for key in others.split():
            if origin_at(document, key) == row.origin and (value := value_at(document, first)) is not None:
                document.replace(key, value, origin_at(document, first))


def _set_arch_from_model_path(document: Document, path: str, readers: _Readers) -> None:
    """Set the simulated model (`model_arch_config`) to the model given by `$MODEL_PATH`.

    If the model is in Libra's cost catalogue, its name there is used, because measurements are looked up by
    name. Explicit overrides are kept, and so is the model of a CPU run, unless `$MODEL_PATH` is an MoE model.
    """
    key = "model_arch_config"
    is_overridden = (
        readers.read_key(MODEL_PATH.keys) and origin_at(document, MODEL_PATH.keys) != MODEL_PATH.origin
    )
    on_cpu = document.tree.get("hardware_config") == ON_CPU["hardware_config"]
    origin = origin_at(document, key)
    if is_overridden or (origin.rank in (Rank.VARIABLE, Rank.ASSIGNMENT) and origin != CPU_SCALE.origin):
        return
    # The CPU calibration is for a dense model, which has no expert parallelism.
    if on_cpu and not _has_experts(path):
        return
    model_ref = str(Path(path).resolve())
    if is_hub_id(path, Path()):
        model_ref = catalogue_name_of_hub_id(path)
        if model_ref is None:
            raise UserError(
                f"{MODEL_PATH.origin}: {path} is neither a folder nor a hub model of the cost catalogue; correct it, "
                "or also set MODEL_ARCH_CONFIG to its config.json or to a catalogue model of its shape"
            )
    try:
        document.replace(key, catalogue_name(find_model(model_ref)) or model_ref, MODEL_PATH.origin)
    except UserError as error:
        raise UserError(f"{MODEL_PATH.origin}: {error}") from None


def _has_experts(path: str) -> bool:
    try:
        return find_model(str(Path(path).resolve())).num_experts > 0
    except UserError:
        return False


def _check_tp_lists(document: Document) -> None:
    """Raise UserError if rollout TP sizes from environment variables do not fit the cluster.

    Without this early check, the error would wrongly point at the config file, or appear only when the
    planner first runs.
    """
    for row, trainer in ((INITIAL_TP_LIST, "train_gpus"), (FORCED_TP_LIST, f"{PLANNER}.force_train_gpus")):
        if origin_at(document, row.keys) != row.origin:
            continue
        tp_sizes = value_at(document, row.keys)
        if row is INITIAL_TP_LIST:
            tp_sizes = [each["tp"] for each in tp_sizes for _ in range(each["count"])]
        cluster = validate(ClusterConfig, document.tree.get("cluster") or {}, document, ("cluster",))
        per_node = cluster.gpus_per_node
        train_gpus = value_at(document, f"{trainer}.at_least") or value_at(document, trainer) or 0
        for tp in tp_sizes:
            if per_node % tp:
                raise UserError(
                    f"{row.origin}: TP {tp} does not divide a node of {per_node} GPUs; use a divisor"
                )
        if isinstance(train_gpus, int) and sum(tp_sizes) + train_gpus > cluster.num_gpus:
            beside = f" beside {train_gpus} that train ({origin_at(document, trainer)})" if train_gpus else ""
            raise UserError(
                f"{row.origin}: {sum(tp_sizes)} GPUs do not fit on {cluster.num_nodes} nodes of "
                f"{per_node}{beside}; use fewer, or raise cluster.num_nodes"
            )


def shrink(document: Document, scale: int) -> None:
    """Divide the config's GPU counts, TP sizes and EP size by `scale`, regardless of where they were set.

    Positive values never fall below 1, and 0 stays 0.
    """
    buckets = {
        f"{ROUTER}.{name}": to_plain(default)
        for name, default in router_defaults(document).items()
        if name.endswith("_buckets") and isinstance(default, tuple)
    }
    if _BUCKETS in buckets and not has_key(document, _BUCKETS):
        # After scaling, the default buckets would be mistaken for user-specified ones.
        fill(document, {f"{_BUCKETS}_follow_plan": True}, CPU_SCALE.origin)
    defaults = {_NODE: ClusterConfig().gpus_per_node, **buckets}
    for key in (*_SIZES, *_CHOICES, *buckets):
        value, origin = value_at(document, key), origin_at(document, key)
        if value is None:
            value, origin = defaults.get(key), DEFAULT
        divided = _divided(value, scale, once=key in _CHOICES)
        if divided != value:
            rank = max(origin.rank, Rank.FILE)  # A scaled default must rank as an explicit value.
            document.replace(key, divided, origin.derived(f"{origin} / {CPU_SCALE.origin}", rank))


def _divided(value: Any, scale: int, *, once: bool = False) -> Any:
    if isinstance(value, dict):  # An engine instance, a bucket or the trainer's minimum size.
        entries = cast(Tree, value).items()
        return {
            key: _divided(item, scale, once=True) if key in ("tp", "at_least") else item
            for key, item in entries
        }
    if isinstance(value, list):
        items = [_divided(item, scale) for item in cast(list[Any], value)]
        return [item for i, item in enumerate(items) if not (once and item in items[:i])]
    return max(1, value // scale) if type(value) is int and value > 0 else value
