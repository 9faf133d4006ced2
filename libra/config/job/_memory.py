"""The defaults of Libra's own trainer: a memory plan and shared prompts. Earlier runs keep what they ran with."""

from collections.abc import Mapping
from typing import Any, Final

from libra.config._executor.block import ExecutorConfig
from libra.config._launchers import abilities_of
from libra.config._reading.origin import DEFAULT
from libra.config.document import Document
from libra.config.job._aliases import remove, set_default
from libra.config.job._executor_block import executor_settings
from libra.config.job.trainer_spec import IMPLEMENTATION
from libra.config.unchecked import origin_at, value_at

PLANS_MEMORY: Final = "trainer.plan_memory"
_RECOMPUTE: Final = "trainer.recompute"
_LAYERS: Final = "trainer.recompute_layers"
_SHARES: Final = "trainer.share_prompts"
_OFFLOAD: Final = "trainer.optimizer.optimizer_cpu_offload"
_FRACTION: Final = "trainer.optimizer.optimizer_offload_fraction"
_ENGINES: Final = "colocated_engines"
_DISPERSED: Final = "cost.rollout.dispersed_kv"
_LAUNCH: Final = "cost.train.compute.launch_s"
_DEFAULTED: Final = (PLANS_MEMORY, _RECOMPUTE, _SHARES, _OFFLOAD, _ENGINES, _DISPERSED, _LAUNCH)
_MEGATRON_LAUNCH_S: Final = 2.75e-3
"""The least time of a layer in a micro-batch. It is fitted to passes of Qwen3-4B in micro-batches of 1,024 tokens,
which took 17.8 s on an H200 (benchmarks/data/h200/at_88f2e5fa/ladder.txt)."""


def with_memory_defaults(document: Document) -> Document:
    """Return the document with these defaults, if Libra's trainer runs it. Raises UserError."""
    if document.stored:
        return _as_it_ran(document)
    document = document.copy()
    for key in _DEFAULTED:  # A resolved document is resolved again after a change, which may move them.
        if origin_at(document, key) == DEFAULT:
            remove(document, key)
    if value_at(document, IMPLEMENTATION) != "libra":
        return document
    executor = executor_settings(document)
    # A CPU's memory is the host's, which all ranks and engines share, so `hardware_config` does not tell its size.
    set_default(document, PLANS_MEMORY, value_at(document, "hardware_config") != "CPU", DEFAULT)
    if value_at(document, PLANS_MEMORY) is True and not value_at(document, _LAYERS):
        set_default(document, _RECOMPUTE, "auto", DEFAULT)
    set_default(document, _OFFLOAD, None, DEFAULT)
    if value_at(document, "colocate") is True and not _knows_engine_memory(document, executor):
        set_default(document, _ENGINES, "sleep", DEFAULT)
    set_default(document, _SHARES, _may_share_prompts(document, executor), DEFAULT)
    set_default(document, _DISPERSED, "multi_turn", DEFAULT)
    if value_at(document, "hardware_config") != "CPU" and not value_at(document, "trainer.fsdp"):
        set_default(document, _LAUNCH, _MEGATRON_LAUNCH_S, DEFAULT)
    return document


def _knows_engine_memory(document: Document, executor: ExecutorConfig) -> bool:
    """Whether Libra starts the engines, and they hold nothing that the cost model does not count."""
    engines = executor.engines
    drafts = value_at(document, "heterogeneous_rollout.engine.speculation.enabled")
    is_plain = not (engines.extra_args or engines.dtype == "float32" or drafts)
    is_priced = (
        not engines.kv_cache_memory_bytes or value_at(document, "cost.rollout.kv_cache_bytes") is not None
    )
    return is_plain and is_priced and abilities_of(executor.launcher).starts_engines


def _may_share_prompts(document: Document, executor: ExecutorConfig) -> bool:
    """FSDP cannot share them, and with routing replay each trajectory has its own experts for the prompt."""
    return not (value_at(document, "trainer.fsdp") or executor.trainer.routing_replay)


def _as_it_ran(document: Document) -> Document:
    """Before the memory plan, a colocated optimizer was offloaded whatever its keys said, and engines slept."""
    is_colocated = value_at(document, "colocate") is True and value_at(document, IMPLEMENTATION) == "libra"
    if not is_colocated or value_at(document, PLANS_MEMORY) is not None:
        return document
    document = document.copy()
    for key, value in ((_OFFLOAD, True), (_FRACTION, 1.0)):
        document.replace(key, value, DEFAULT)
    return document


def kept_memory_choices(document: Document, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with which a resumed run began, as far as its experiment leaves them open.

    The plan itself is not stored. It follows from these keys and the job's sizes, so it comes out the same.
    """
    before = Document(dict(stored))
    had_plan = bool(value_at(before, PLANS_MEMORY))
    if value_at(document, PLANS_MEMORY) not in (None, had_plan):
        return {}
    kept: dict[str, Any] = {PLANS_MEMORY: had_plan}
    if not value_at(before, _SHARES):
        kept[_SHARES] = False
    # The keys of a group only make sense together, so the experiment replaces all of them or none.
    groups: list[tuple[str, ...]] = [(_RECOMPUTE, _LAYERS)]
    if value_at(before, _OFFLOAD):
        groups.append((_OFFLOAD, _FRACTION))
    elif value_at(before, PLANS_MEMORY) is not None:  # Without that key, a stored false was only the default.
        groups.append((_OFFLOAD,))
    if not value_at(before, "global_resource_planner.enabled"):  # A planner chooses it anew with each layout.
        groups.append(("trainer.micro_batch_tokens",))
    for keys in (*groups, (_ENGINES,)):
        if all(value_at(document, key) is None for key in keys):
            kept |= {key: value_at(before, key) for key in keys}
    return {key: value for key, value in kept.items() if value is not None}
