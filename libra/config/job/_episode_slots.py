"""Gives a real job's simulated episodes the slots that its tools and rewards have."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from libra.config.document import Document
from libra.config.job._episode_limits import BUILT_IN, set_derived
from libra.config.job._origins import given_size
from libra.config.schema import ClusterConfig
from libra.config.unchecked import value_at
from libra.system.slurm._options import option_values
from libra.workloads._real_job import EpisodeSlots

SLOTS: Final = "workload.slots"
_TASK: Final = "workload.environment"
_SANDBOX: Final = f"{_TASK}.sandbox.max_concurrent"
_GRADER: Final = f"{_TASK}.grader.max_programs"
_JUDGE: Final = f"{_TASK}.reward_concurrency"
_RATE: Final = f"{_TASK}.searxng.max_requests_per_s"
PER_NODE: Final = f"{_TASK}.slots_per_node"

DEFAULTS: Final = {_SANDBOX: 8, _GRADER: 2, _JUDGE: 8, _RATE: 20}
"""The simulator cannot import the tasks, so a test compares these and the next three with them."""
INDEX_SUFFIX: Final = ".sqlite"
INDEX_CONNECTIONS: Final = 4
SHARE_OF_CORES: Final = 0.75
ASSUMED_CORES_PER_GPU: Final = 12
"""A DGX H100 has 112 cores for its 8 GPUs, and a DGX A100 has 128. Some other nodes have 96 or fewer."""


class _Task(NamedTuple):
    """keys: the key of the job behind each field of `EpisodeSlots`. fixed: the fields that no key sets."""

    keys: Mapping[str, str]
    fixed: Mapping[str, Any]


def with_episode_slots(document: Document, *, runs: bool) -> Document:
    """Return the document with `workload.slots` set from a built-in task's keys. Raises UserError.

    runs: the executor reads it. Otherwise a stored configuration stays as it is, because a replay needs that.
    """
    if value_at(document, "workload.kind") != "environment" or (document.stored and not runs):
        return document
    if not _is_built_in(document):  # Its slots are in its code, so only the user can state them.
        return document
    slots = _real_slots(document)
    return set_derived(document, SLOTS, None if slots is None else asdict(slots), "the task's own keys")


def slot_keys(document: Document) -> dict[str, str]:
    """Return the key that sets each number of `workload.slots`, by its name there."""
    if _is_built_in(document):
        return dict(_task(document).keys)
    return {name: f"{SLOTS}.{name}" for name in ("calls", "calls_per_node", "calls_per_s", "rewards")}


def assumes_cores(document: Document) -> bool:
    """Return whether the job's slots follow the cores of nodes that it does not describe."""
    follows_cores = value_at(document, f"{SLOTS}.calls_per_node") and not given_size(document, PER_NODE)
    return bool(follows_cores) and _is_built_in(document) and not _stated_cores(document)


def _is_built_in(document: Document) -> bool:
    if value_at(document, "workload.kind") != "environment":
        return False
    kind = str(_own(document, "kind") or "cipher")
    return kind in BUILT_IN and kind != "agent"  # An outside agent runs its own tools.


def _own(document: Document, key: str) -> Any:
    return value_at(document, f"{_TASK}.{key}")


def _task(document: Document) -> _Task:
    match _own(document, "kind"):
        case "arithmetic":
            return _Task({"calls": _SANDBOX}, {})
        case "code_agent":
            return _Task({"calls": _SANDBOX}, {"rewards_are_calls": True})
        case "r2e_gym" if _own(document, "all_nodes") is True:
            keys = {"calls": _SANDBOX, "calls_per_node": PER_NODE}
            return _Task(keys, {"rewards_are_calls": True, "limits_starts": True})
        case "r2e_gym":
            has_containers = _own(document, "backend") not in (None, "local")
            return _Task({"calls": _SANDBOX}, {"rewards_are_calls": True, "limits_starts": has_containers})
        case "dapo_math" if _own(document, "tool") == "checker":
            return _Task({"calls": _GRADER}, {"rewards_are_calls": True})
        case "dapo_math" if _own(document, "tool") == "python":
            return _Task({"calls": _SANDBOX, "rewards": _GRADER}, {})
        case "dapo_math" | "gsm8k":
            return _Task({"rewards": _GRADER}, {})
        case "dataset":
            return _Task({"rewards": _JUDGE}, {})
        case "search_r1" if _own(document, "backend") == "searxng":
            return _Task({"calls_per_s": _RATE}, {})
        case "search_r1" if _own(document, "corpus_path"):  # The made-up corpus answers at once.
            has_index = str(_own(document, "corpus_path")).endswith(INDEX_SUFFIX)
            return _Task({}, {"calls": INDEX_CONNECTIONS if has_index else 1})
        case _:
            return _Task({}, {})


def _real_slots(document: Document) -> EpisodeSlots | None:
    task = _task(document)
    numbers: dict[str, Any] = {name: _number(document, key) for name, key in task.keys.items()}
    if "calls_per_node" in numbers:  # Only a limit that is given holds for all nodes together.
        numbers["calls"] = given_size(document, _SANDBOX) or None
    slots = EpisodeSlots(**numbers, **task.fixed)
    return None if slots == EpisodeSlots() else slots


def _number(document: Document, key: str) -> float | None:
    """Return the limit that a key stands for. The executor reports a value that is malformed."""
    if key == PER_NODE:
        cores = _stated_cores(document) or ASSUMED_CORES_PER_GPU * _gpus_per_node(document)
        return given_size(document, key) or max(1, int(SHARE_OF_CORES * cores))
    if key == _RATE:
        rate = value_at(document, key)
        is_given = type(rate) in (int, float) and rate >= 0
        return float(rate if is_given else DEFAULTS[key]) or None
    return given_size(document, key) or DEFAULTS[key]


def _gpus_per_node(document: Document) -> int:
    return given_size(document, "cluster.gpus_per_node") or ClusterConfig().gpus_per_node


def _stated_cores(document: Document) -> int:
    """Return the cores that `slurm.options` asks for on each node, or 0."""
    given: Any = value_at(document, "slurm.options")
    try:
        options = [str(each) for each in given or ()]
        per_task = [int(each) for each in option_values(options, "--cpus-per-task")]
        per_gpu = [int(each) for each in option_values(options, "--cpus-per-gpu")]
    except (TypeError, ValueError):  # The executor reports such options.
        return 0
    if per_task:
        return per_task[-1]
    return per_gpu[-1] * _gpus_per_node(document) if per_gpu else 0
