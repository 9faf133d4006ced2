"""Finds the pairs of features that `executor check` refuses, by giving each pair to the code that it runs.

The experiment trains a small MoE model on one GPU node. Only the search for an installed vLLM is replaced.
"""

import json
import tempfile
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from executor.config import resolve_for_executor
from executor.fleet.plan import make_fleet_plan, resolve_real_fleet
from executor.startup.plan import make_plan
from libra.config.document import apply_sets
from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.job.runnable.vllm import Installed
from tools.config_tables import table

_PLANNER: Final = "global_resource_planner"
_REPLANNING: Final = {f"{_PLANNER}.enabled": True, f"{_PLANNER}.initial_allocation_strategy": "configured"}
_FLEET: Final = "a fleet"
_FEATURES: Final[dict[str, dict[str, Any]]] = {
    "colocation": {"colocate": True},
    "streaming": {"stream_training": True},
    "starting ahead": {"start_ahead.enabled": True},
    "replanning": _REPLANNING,
    "cluster swaps": {f"{_PLANNER}.runtime_reconfigure_training": True} | _REPLANNING,
    "loans": {f"{_PLANNER}.elastic_hybrid_planning_enabled": True},
    _FLEET: {},
    "static engines": {
        "executor.launcher": "static",
        "executor.engines.endpoints": [f"http://127.0.0.1:{port}" for port in range(8000, 8004)],
    },
    "direct sync": {"executor.weight_sync.mode": "direct"},
    "a sync interval": {"sync_interval": 2},
    "whole rollouts": {"partial_rollout": False},
    "mini-batches": {"trainer.mini_batches": 2},
    "shared prompts": {"trainer.share_prompts": True},
    "partial offloading": {
        "trainer.optimizer.optimizer_offload_fraction": 0.5,
        "trainer.optimizer.optimizer_cpu_offload": True,
    },
    "the FSDP backend": {"trainer.fsdp": True},
    "LoRA": {"trainer.lora.rank": 16},
    "speculation": {"heterogeneous_rollout.engine.speculation.enabled": True},
    "FP8 rollouts": {"heterogeneous_rollout.engine.quantization": "fp8"},
    "routing replay": {"executor.trainer.routing_replay": True},
    "dynamic sampling": {"policies.training.dynamic_sampling": True},
    "KV-aware admission": {"policies.admission.kind": "kv_aware"},
    "KV cache copies": {
        "heterogeneous_rollout.engine.kv_transfer": "copy",
        "heterogeneous_rollout.scheduling.scheduler_type": "cmlfq_cost",
    },
}
"""The settings that switch each feature on. The page shows the first."""

_MODEL: Final = {
    "architectures": ["Qwen3MoeForCausalLM"],
    "model_type": "qwen3_moe", "num_hidden_layers": 28, "hidden_size": 1024, "num_attention_heads": 16,
    "num_key_value_heads": 8, "head_dim": 128, "intermediate_size": 3072, "vocab_size": 151936,
    "rms_norm_eps": 1e-6, "max_position_embeddings": 40960, "rope_theta": 1e6, "tie_word_embeddings": True,
    "num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 768,
}  # fmt: skip


def _write_model(folder: Path) -> Path:
    """Write the files that a plan reads: the configuration, a vocabulary and the weights' header."""
    shape = [_MODEL["vocab_size"], _MODEL["hidden_size"]]
    header = json.dumps(
        {"model.embed_tokens.weight": {"dtype": "BF16", "shape": shape, "data_offsets": [0, 0]}}
    )
    (folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header.encode())
    (folder / "config.json").write_text(json.dumps(_MODEL))
    (folder / "tokenizer.json").write_text(json.dumps({"model": {"vocab": {"a": 0}}}))
    return folder


def _experiment(model: Path) -> dict[str, Any]:
    return {
        "name": "pair",
        "hardware_config": "H100",
        "model_arch_config": dict(_MODEL),
        "max_head_offpolicyness": 2,
        "workload": {"kind": "environment", "environment": {"kind": "cipher"}},
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 4}], "max_model_len": 4096},
        "executor": {"model_path": str(model)},
    }


def _refusal(names: tuple[str, ...], model: Path) -> str:
    """Return the error that these features give together, or an empty string."""
    document = Document(_experiment(model))
    settings = {key: value for name in names for key, value in _FEATURES[name].items()}
    apply_sets(document, [f"{key}={json.dumps(value)}" for key, value in settings.items()])
    try:
        if _FLEET in names:
            pipeline = {"experiment": document.tree, "train": "0-1", "rollout": "0-3"}
            fleet = {"name": "pair", "fleet": {"gpus_per_node": 4, "pipelines": {"a": pipeline}}}
            make_fleet_plan(resolve_real_fleet(Document(fleet), {}))
        else:
            apply_sets(document, ["train_gpus=2", "cluster={num_nodes: 1, gpus_per_node: 8}"])
            make_plan(resolve_for_executor(document))
    except UserError as error:
        return str(error)
    return ""


def refusals() -> dict[tuple[str, ...], str]:
    """Return the error of each refused pair. Every feature must be accepted alone."""
    installed = Installed("vllm", "0.32.0")
    with (
        tempfile.TemporaryDirectory() as folder,
        patch("executor.startup.plan.find_vllm", return_value=installed),
    ):
        model = _write_model(Path(folder))
        for name in _FEATURES:
            if error := _refusal((name,), model):
                raise SystemExit(f"{__file__}: {name} is refused even alone: {error}")
        return {pair: error for pair in combinations(_FEATURES, 2) if (error := _refusal(pair, model))}


def compatibility() -> Iterator[str]:
    """Yield the lines of the table of features, each with those that it excludes."""
    refused, rows = refusals(), list[tuple[str, str, str]]()
    for name, settings in _FEATURES.items():
        shown = [f"`{key}: {str(value).lower()}`" for key, value in settings.items()]
        others = [other for other in _FEATURES if (name, other) in refused or (other, name) in refused]
        switch = shown[0] if shown else "a [fleet file](../how-to/fleets.md)"
        rows.append((name[0].upper() + name[1:], switch, ", ".join(others) or "nothing"))
    yield from table(("Feature", "Setting", "Refused together with"), rows)
