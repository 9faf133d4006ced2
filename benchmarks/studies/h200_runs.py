"""Tabulates the executor's stored runs on one H200: beside TRL, policies, chunks, learning, NCCL and drafts."""

import json
from pathlib import Path
from typing import Any, Final

import pandas as pd

from benchmarks.gpu.shapes import shape_of
from benchmarks.gpu.whole_run.speculation import (
    compared_cell,
    fitted_verification_s,
    lookup_drafts,
    ratio_error,
    trained_drafts,
)
from benchmarks.publishing.store import ROOT, Result, Table, hashes
from benchmarks.publishing.wording import percent, signed, span
from libra.config.schema import EngineConfig
from libra.cost.hardware import find_gpu
from libra.cost.serving.sources import RolloutCostConfig, rollout_costs
from libra.cost.serving.speculation import SpeculationConfig

_STORED: Final = "benchmarks/data/h200"
_DATA: Final = f"{_STORED}/whole_run"
_DEFAULTS: Final = f"{_STORED}/at_2731f7b1"
_LEARNING: Final = f"{_STORED}/at_d542fa87/train"
_PAIRS: Final = (
    ("The defaults", "at_2731f7b1/e2e.json", "at_2731f7b1/trl.json"),
    (
        "Without the memory plan and the kernels",
        "whole_run/e2e_qwen3-4b_shared.json",
        "whole_run/trl_qwen3-4b.json",
    ),
    ("The same on another machine", "at_88f2e5fa/e2e_shared_prompts.json", "at_88f2e5fa/trl.json"),
    ("Also without shared prompts", "at_88f2e5fa/e2e_unshared.json", "at_88f2e5fa/trl.json"),
)
"""Each run of Libra that has one of TRL on the same machine, with the defaults first."""
_LAYOUTS: Final = {"dp2": "Megatron, DP 2", "pp2": "Megatron, PP 2", "fsdp2": "FSDP2, two ranks"}
_SYNCS: Final = {
    "sync": "One rank sends to two engines",
    "run_pp2": "Two pipeline stages send to one engine",
    "run_fsdp2": "Two FSDP2 ranks send to one engine",
    "swap": "A cluster swap",
    "join": "A loan",
}
_LONG_CONTEXT_TOKENS: Final = 8192


def h200_runs(folder: Path, jobs: int) -> Result:
    """Read the stored runs. Only the costs of drafts are computed anew; the other predictions preceded their runs."""
    trl_values, trl_table = _beside_trl()
    policy_values, policy_table = _policy()
    chunk_values, chunk_table = _chunks()
    ngram_values, ngram_table = _ngram()
    eagle3_values, eagle3_table = _eagle3()
    values = trl_values | policy_values | chunk_values | ngram_values | eagle3_values
    scripts = ["benchmarks/studies/h200_runs.py", "benchmarks/gpu/whole_run/speculation.py"]
    return Result(
        "h200_runs",
        command="python -m benchmarks.studies h200_runs",
        hardware=(
            "They are single runs on one H200 with 16 CPU cores, with torch 2.11.0, vLLM 0.26.0, "
            "Megatron-Core 0.19.2, TRL 1.20.0 and Liger 0.8.7."
        ),
        inputs=hashes([_STORED, *scripts, "libra/cost/serving"]),
        values=values | _moe_rank() | _learning(),
        tables={
            "trl": trl_table,
            "policy": policy_table,
            "chunks": chunk_table,
            "ngram": ngram_table,
            "eagle3": eagle3_table,
            "layouts": _layouts(),
            "syncs": _syncs(),
        },
    )


def _read(name: str, folder: str = _DATA) -> Any:
    return json.loads((ROOT / folder / name).read_bytes())


def _trl_at_its_fastest(file: str) -> dict[str, float]:
    """Return TRL's times with its fastest micro-batch size, which may have had only a trial of its training stage."""
    trl = _read(file, _STORED)
    fastest = min(trl["candidates"], key=lambda each: each["train_s"])
    train_s = trl["train_s"] if fastest["micro_batch_size"] == trl["micro_batch_size"] else fastest["train_s"]
    return {"step_s": trl["step_s"] - trl["train_s"] + train_s, "train_s": train_s}


def _beside_trl() -> tuple[dict[str, str], Table]:
    """Both trainers train the same tokens in a step, so a ratio of steps is one of throughputs."""
    table = [
        [
            "Libra's settings",
            "Libra's step, s",
            "Training, s",
            "TRL's step, s",
            "Training, s",
            "Libra over TRL",
        ]
    ]
    pairs: list[tuple[dict[str, float], dict[str, float]]] = []
    for settings, own_file, trl_file in _PAIRS:
        ours, theirs = _read(own_file, _STORED)["measured"], _trl_at_its_fastest(trl_file)
        times = [f"{each[key]:.2f}" for each in (ours, theirs) for key in ("step_s", "train_s")]
        table.append([settings, *times, f"{theirs['step_s'] / ours['step_s']:.2f}"])
        pairs.append((ours, theirs))
    ours, theirs = pairs[0]
    predicted = _read(_PAIRS[0][1], _STORED)["predicted"]
    gain_s, training_gain_s = (theirs[key] - ours[key] for key in ("step_s", "train_s"))
    values = {
        "gain_in_training": percent(training_gain_s / gain_s),
        "memory_error": percent(predicted["peak_memory_gib"] / ours["peak_memory_gib"] - 1),
        "over_trl": f"{theirs['step_s'] / ours['step_s']:.2f}",
        "over_any_trl": span(trl["step_s"] / ours["step_s"] for _, trl in pairs),
        "all_pairs": span(trl["step_s"] / own["step_s"] for own, trl in pairs),
        "tokens_per_s": f"{ours['trained_tokens_per_s']:,.0f}",
        "mfu": percent(ours["train_mfu"]),
        "step_error": percent(abs(predicted["step_s"] / ours["step_s"] - 1)),
    }
    return values, table


def _moe_rank() -> dict[str, str]:
    rows = _read("rank_moe.json", _DEFAULTS)["rows"]
    return {
        "moe_kept": f"{max(row['kept_gib'] for row in rows):.1f} GiB",
        "moe_error": span(row["predicted_s"] / row["measured_s"] for row in rows),
    }


def _policy() -> tuple[dict[str, str], Table]:
    predicted, measured = _read("policy_prediction.json")["predicted"], _read("policy.json")["measured"]
    table = [["Admission", "Simulated step, s", "Measured", "Simulated output tokens/s", "Measured"]]
    for arm, name in (("baseline", "The default"), ("over_provision", "`over_provision`")):
        both = predicted[arm], measured[arm]
        steps = [f"{each['step_s']:.2f}" for each in both]
        table.append([name, *steps, *(f"{each['output_tokens_per_s']:,.0f}" for each in both)])
    values = {"simulated_gain": f"{predicted['ratio']:.2f}", "measured_gain": f"{measured['ratio']:.2f}"}
    return values, table


def _chunks() -> tuple[dict[str, str], Table]:
    run = _read("chunks/chunks.json")
    predicted, measured = run["predicted"], run["measured"]
    errors = {size: predicted["slowdowns"][size] / real - 1 for size, real in measured["slowdowns"].items()}
    table = [["Chunk, tokens", "Simulated time, relative to whole turns", "Measured", "Error"]]
    for size, error in errors.items():
        both = (f"{each['slowdowns'][size]:.2f}" for each in (predicted, measured))
        table.append([f"{int(size):,}", *both, signed(error)])
    shortest = min(errors, key=int)
    values = {
        "chunk_slowdown": percent(measured["slowdowns"][shortest] - 1),
        "simulated_chunk_slowdown": percent(predicted["slowdowns"][shortest] - 1),
        "whole_turn_error": percent(predicted["whole_rollout_s"] / measured["whole_rollout_s"] - 1),
        "chunk_ttft": _ttft("measured", int(shortest)),
        "simulated_chunk_ttft": _ttft("predicted", int(shortest)),
        "whole_turn_ttft": _ttft("measured", run["job"]["output_tokens"]),
    }
    return values, table


def _ttft(kind: str, output_tokens: int) -> str:
    """Return the mean TTFT of the requests with that many output tokens, after the step that warms up."""
    turns: Any = pd.read_parquet(ROOT / _DATA / f"chunks/{kind}_turns.parquet")
    timed = turns[(turns["output_tokens"] == output_tokens) & (turns["version_first"] > 0)]
    ttft_s = (timed["first_token_s"] - timed["submitted_s"]).mean()
    return f"{1000 * ttft_s:.0f} ms"


def _learning() -> dict[str, str]:
    lines = (ROOT / _LEARNING / "eval.jsonl").read_text(encoding="utf-8").splitlines()
    first, *_, last = (json.loads(line)["reward_mean"] for line in lines)
    return {"reward_before": f"{first:.2f}", "reward_after": f"{last:.2f}"}


def _layouts() -> Table:
    table = [["Layout", "Error of the weights' change", "Error of the gradient's norm"]]
    for file, name in _LAYOUTS.items():
        (row,) = _read(f"multi/{file}.json")["rows"]
        table.append([name, f"{row['update_error']:.0e}", f"{row['grad_norm_error']:.0e}"])
    return table


def _syncs() -> Table:
    table = [["Run", "Model", "Steps", "Mean difference of log-probs"]]
    for file, name in _SYNCS.items():
        run = _read(f"multi/{file}.json")
        (row,) = run["rows"]
        table.append([name, f"`{run['model_shape']}`", str(row["steps"]), f"{row['logprob_diff_mean']:.4f}"])
    return table


def _ngram() -> tuple[dict[str, str], Table]:
    drafts = lookup_drafts("ngram")
    default = _drafting_rows(drafts, RolloutCostConfig())
    verification_s = round(fitted_verification_s(default), 4)
    refitted = _drafting_rows(drafts, RolloutCostConfig(verification_s=verification_s))
    table = [["Batch", "Context", "Plain step, ms", "With `ngram`, ms", "Error of their ratio", "Refitted"]]
    for row, again in zip(default, refitted, strict=True):
        table.append([*_drafting_columns(row), signed(ratio_error(again))])
    return _drafting_values("ngram", default) | {"verification_s": f"{verification_s:g}"}, table


def _eagle3() -> tuple[dict[str, str], Table]:
    rows = _drafting_rows(trained_drafts(draft_model=""), RolloutCostConfig())
    header = ["Batch", "Context", "Plain step, ms", "With `eagle3`, ms", "Error of their ratio"]
    return _drafting_values("eagle3", rows), [header, *map(_drafting_columns, rows)]


def _drafting_values(method: str, rows: list[dict[str, float]]) -> dict[str, str]:
    return {
        f"{method}_cost": span(row["step_ratio"] for row in rows),
        f"{method}_error": percent(max(map(ratio_error, rows), key=abs)),
    }


def _drafting_columns(row: dict[str, float]) -> list[str]:
    size = f"{row['batch']:.0f}", f"{round(row['context_tokens'], -2):,.0f}"
    steps = f"{1000 * row['plain_step_s']:.1f}", f"{1000 * row['step_s']:.1f}"
    return [*size, *steps, signed(ratio_error(row))]


def _drafting_rows(drafts: SpeculationConfig, config: RolloutCostConfig) -> list[dict[str, float]]:
    """Return each batch that both engines ran, beside its cost."""
    plain, drafting = (_cells(f"{drafts.method}/{name}.json") for name in ("plain", "speculating"))
    model = shape_of("qwen3-4b")
    costs, served = rollout_costs("H200", model, [1]), (find_gpu("H200"), model)
    engine = EngineConfig(max_num_seqs=128, block_size=16, speculation=drafts)
    return [
        compared_cell(cell[0], plain[cell], drafting[cell], engine, costs, served, config)
        for cell in drafting
    ]


def _cells(file: str) -> dict[tuple[int, bool], dict[str, float]]:
    cells = _read(file)["cells"]
    return {(cell["batch"], cell["context_tokens"] >= _LONG_CONTEXT_TOKENS): cell for cell in cells}
