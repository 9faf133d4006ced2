"""Fit the constants of `libra.cost.serving.analytic` to the vLLM kernels that aiconfigurator timed.

    pip download --no-deps aiconfigurator-core==0.12.0
    python -m benchmarks.published.slow_kernels aiconfigurator_core-0.12.0-*.whl

No measurement of a whole engine enters these fits, so `python -m benchmarks.engines` tests them.
"""

import argparse
import io
import sys
import zipfile
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.optimize import nnls

_SYSTEMS: Final = ("h100_sxm", "h200_sxm", "b200_sxm")
_TABLE: Final = "aiconfigurator_core/systems/data/{system}/{kind}/vllm/0.24.0/{name}_perf.parquet"
_MXFP4_BYTES: Final = 17 / 32
_LOAD: Final = ["num_heads", "batch_size", "step", "gemm_type", "kv_cache_dtype"]


def _table(wheel: zipfile.ZipFile, system: str, kind: str, name: str) -> Any:
    return pd.read_parquet(io.BytesIO(wheel.read(_TABLE.format(system=system, kind=kind, name=name))))


def _indexer(wheel: zipfile.ZipFile, system: str) -> str:
    """Compare DeepSeek-V3.2's attention with V3's, at contexts that both attend to in full."""
    sparse = _table(wheel, system, "sparse_attention", "dsa_generation_module")
    dense = _table(wheel, system, "mla", "mla_generation_module")
    both = sparse[sparse.model.str.contains("DeepSeek")].merge(dense, on=_LOAD, suffixes=("", "_dense"))
    both = both[both.step.between(256, 2048) & (both.batch_size <= 256) & (both.num_heads >= 8)]
    added_us = 1e3 * (both.latency - both.latency_dense)
    low, median, high = added_us.quantile([0.1, 0.5, 0.9])
    return f"sparse attention adds {median:.0f} µs to a layer ({low:.0f} to {high:.0f} in 80 % of {len(both)} loads)"


def _mxfp4(wheel: zipfile.ZipFile, system: str) -> str:
    """Fit gpt-oss-120b's experts, under a routing that uses as many of them as it can."""
    rows = _table(wheel, system, "moe", "moe")
    rows = rows[(rows.moe_dtype == "w4a16_mxfp4") & (rows.distribution == "balanced")]
    rows = rows[(rows.hidden_size == 2880) & (rows.num_experts == 128) & (rows.moe_ep_size == 1)]
    rows = rows[(rows.moe_tp_size <= 8) & (rows.num_tokens <= 8192)]
    expert_params = 3 * rows.hidden_size * rows.inter_size / rows.moe_tp_size
    routed = rows.num_tokens * rows.topk
    terms = [
        np.ones(len(rows)),
        np.minimum(routed, 128) * expert_params * _MXFP4_BYTES,
        2 * routed * expert_params,
    ]
    matrix = np.column_stack(terms) / (rows.latency.to_numpy()[:, None] / 1e3)
    scales = matrix.max(axis=0)
    _, byte_s, flop_s = nnls(matrix / scales, np.ones(len(rows)))[0] / scales
    return (
        f"MXFP4 experts are read at {1e-12 / byte_s:.2f} TB/s, and multiply at {1e-12 / flop_s:.0f} TFLOP/s"
    )


def _scan(wheel: zipfile.ZipFile, system: str) -> str:
    """Time Gated DeltaNet's prefill of one long prompt, at all numbers of heads."""
    rows = _table(wheel, system, "linear_attention", "gdn")
    rows = rows[rows.kernel_source.str.startswith("chunk") & (rows.batch_size == 1) & (rows.seq_len >= 1024)]
    low, median, high = (1e6 * rows.latency / rows.seq_len).quantile([0.1, 0.5, 0.9])
    return f"a recurrent layer takes {median:.0f} ns for a prefilled token ({low:.0f} to {high:.0f})"


def main() -> int:
    """Print the fits for each GPU."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.published.slow_kernels", description=__doc__)
    parser.add_argument("wheel", type=Path)
    path = parser.parse_args().wheel
    try:
        with zipfile.ZipFile(path) as wheel:
            for system in _SYSTEMS:
                print(system, *(fit(wheel, system) for fit in (_indexer, _mxfp4, _scan)), sep="\n  ")
    except (OSError, KeyError, zipfile.BadZipFile) as error:
        sys.exit(f"{path}: {error}; give the wheel of aiconfigurator-core 0.12.0")
    return 0


if __name__ == "__main__":
    sys.exit(main())
