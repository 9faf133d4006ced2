"""Generation of the step-time table `catalogue/rollout.yaml` from the aiconfigurator performance estimator.

The estimates come from aiconfigurator-core's fixed-batch (static) modes, which exclude queueing, scheduling
and host time. Decode coefficients are fitted to the estimates, while prefill attention and host times come
from `libra.cost.serving.analytic`. `fit_tables` regenerates the whole table.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import yaml

from libra.core.errors import UserError
from libra.cost.hardware import BF16_BYTES, Gpu, Model, find_gpu, find_model
from libra.cost.serving.analytic import attention_s
from libra.cost.serving.fit import Fit, fit_relative
from libra.system.tables.reader import read_table

_SYSTEMS: Final = {"A100": "a100_sxm", "H100": "h100_sxm", "H200": "h200_sxm"}
_SOURCE: Final = "aiconfigurator-core 0.12.0 tables (vLLM {version}, bf16, static modes), own queries"


@dataclass(frozen=True, slots=True)
class TableEntry:
    """A row of `catalogue/rollout.yaml`: step-time coefficients in seconds, their decode fit error and source."""

    gpu: str
    model: str
    tp: int
    decode_base_s: float
    decode_per_seq_s: float
    decode_per_context_token_s: float
    prefill_base_s: float
    prefill_per_token_s: float
    prefill_per_attention_s: float
    experts_s: float
    decode_mean_error: float
    source: str


def read_rows(path: Path) -> list[dict[str, str]]:
    """Read a table's rows as dicts with lowercase column names, raising `UserError` if it is unreadable."""
    columns = read_table(path).columns
    names = [name.lower() for name in columns]
    return [dict(zip(names, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def oracle_costs(rows: Sequence[Mapping[str, str]], gpu: Gpu, model: Model, source: str) -> list[TableEntry]:
    """Fit step-time coefficients for each TP size to aiconfigurator's estimates for one GPU and model.

    Each TP size has one prefill row, which is matched exactly: the per-token time is what remains after
    attention (computed from FLOPs) and the decode fit's fixed time.

    Args:
        rows: The estimates, with the columns tp, mode (`static_gen` for decode, `static_ctx` for prefill),
            ctx, batch, tpot_ms and ttft_ms.
    """
    entries: list[TableEntry] = []
    for tp in sorted({int(row["tp"]) for row in rows}):
        mine = [row for row in rows if int(row["tp"]) == tp]
        decode = _fit_decode([row for row in mine if row["mode"] == "static_gen"], model)
        prompt = next(row for row in mine if row["mode"] == "static_ctx")
        base_s, per_seq_s, per_context_s, experts_s = decode.coefficients
        tokens = float(prompt["ctx"])
        attended_s = attention_s(gpu, model, tp) * tokens * tokens / 2
        rest_s = float(prompt["ttft_ms"]) / 1e3 - base_s - experts_s - attended_s
        if rest_s <= 0:
            raise UserError(f"{gpu.name} {model.name} tp {tp}: prefill row is below its attention alone")
        entries.append(
            TableEntry(
                gpu=gpu.name,
                model=model.name,
                tp=tp,
                decode_base_s=_rounded(base_s),
                decode_per_seq_s=_rounded(per_seq_s),
                decode_per_context_token_s=_rounded(per_context_s),
                prefill_base_s=_rounded(base_s),
                prefill_per_token_s=_rounded(rest_s / tokens),
                prefill_per_attention_s=_rounded(attention_s(gpu, model, tp)),
                experts_s=_rounded(experts_s),
                decode_mean_error=round(decode.mean_error, 4),
                source=source,
            )
        )
    return entries


def _fit_decode(rows: Sequence[Mapping[str, str]], model: Model) -> Fit:
    """Fit a decode step's fixed, per-sequence, per-context-token and expert-read (0 if dense) times.

    The last is the time to read all experts.
    """
    batch = np.array([float(row["batch"]) for row in rows])
    context = batch * np.array([float(row["ctx"]) for row in rows])
    columns = [np.ones(len(rows)), batch, context]
    if model.num_experts:
        columns.append(1.0 - (1.0 - model.experts_per_token / model.num_experts) ** batch)
    fit = fit_relative(np.column_stack(columns), np.array([float(row["tpot_ms"]) / 1e3 for row in rows]))
    return fit if model.num_experts else Fit((*fit.coefficients, 0.0), fit.errors)


def scale_allreduce(entry: TableEntry, model: Model, slower: Gpu, faster: Gpu, source: str) -> TableEntry:
    """Adapt an entry to the same GPU with slower NVLink by adding the extra ring all-reduce time.

    Each of a layer's two all-reduces moves 2 (tp - 1) / tp * hidden * 2 bytes per token over each link
    (NCCL's bus bandwidth definition). Latency is unchanged, so the fixed times are too.
    """
    moved = model.num_layers * 2 * 2 * (entry.tp - 1) / entry.tp * model.hidden * BF16_BYTES
    extra_s = moved * (1 / slower.nvlink_bytes_per_s - 1 / faster.nvlink_bytes_per_s)
    return replace(
        entry,
        gpu=slower.name,
        decode_per_seq_s=_rounded(entry.decode_per_seq_s + extra_s),
        prefill_per_token_s=_rounded(entry.prefill_per_token_s + extra_s),
        source=source,
    )


def fit_tables(path: Path) -> list[TableEntry]:
    """Fit all entries of `catalogue/rollout.yaml` to a table of aiconfigurator estimates.

    The A800 entries are the A100's, adjusted for all-reduces on slower NVLink.
    """
    rows = read_rows(path)
    a100, a800 = find_gpu("A100"), find_gpu("A800")
    found: dict[tuple[str, str, int], TableEntry] = {}
    for gpu_name, system in _SYSTEMS.items():
        source = _SOURCE.format(version="0.14.0" if gpu_name == "A100" else "0.24.0")
        for model_name in sorted({row["model"] for row in rows}):
            model = find_model(model_name)
            mine = [row for row in rows if row["system"] == system and row["model"] == model_name]
            for entry in oracle_costs(mine, find_gpu(gpu_name), model, source):
                found[(gpu_name, model_name, entry.tp)] = entry
                if gpu_name == "A100":
                    derived = f"{source}; A100 rows with all-reduce traffic on 200 instead of 300 GB/s NVLink"
                    found[("A800", model_name, entry.tp)] = scale_allreduce(entry, model, a800, a100, derived)
    return [found[key] for key in sorted(found)]


def to_yaml(entries: Sequence[TableEntry]) -> str:
    """Serialize entries as the text of `catalogue/rollout.yaml`."""
    head = (
        "# Coefficients of ReplicaCost, in seconds; made by tools.operator_tables.fit_tables\n"
        "# decode_mean_error: mean absolute relative error of the decode fit; the one prefill row is met.\n"
    )
    return head + yaml.safe_dump(
        {"entries": [_fields(entry) for entry in entries]}, sort_keys=False, width=110
    )


def _fields(entry: TableEntry) -> dict[str, Any]:
    """Return an entry's fields as a dict, omitting `experts_s` if it is 0, as for a dense model.

    Every other field is included, even if it was fitted to 0.
    """
    known = {each.name: getattr(entry, each.name) for each in fields(entry)}
    return known if entry.experts_s else {name: known[name] for name in known if name != "experts_s"}


def _rounded(seconds: float) -> float:
    """Round to five significant digits, which is more precise than any of the sources."""
    return float(f"{seconds:.5g}")
