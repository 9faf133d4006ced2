"""Fit the constants of `libra.cost.serving.analytic` to the vLLM kernels that aiconfigurator timed.

    pip download --no-deps aiconfigurator-core==0.12.0
    python -m benchmarks.published.fp8_kernels aiconfigurator_core-0.12.0-*.whl

Each fit minimises relative errors, and none of its coefficients is negative.
"""

import argparse
import io
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.optimize import nnls

_SYSTEMS: Final = ("h100_sxm", "h200_sxm", "b200_sxm", "gb200")
_TABLE: Final = "aiconfigurator_core/systems/data/{system}/{kind}/vllm/0.24.0/{name}_perf.parquet"
_DTYPES: Final = {"bfloat16": 2, "fp8": 1}


def _fit(rows: Any, *terms: Any) -> list[float]:
    """Return the seconds for each call, and for one unit of each term."""
    matrix = np.column_stack([np.ones(len(rows)), *terms]) / (rows.latency.to_numpy()[:, None] / 1e3)
    scales = matrix.max(axis=0)
    return list(nnls(matrix / scales, np.ones(len(rows)))[0] / scales)


def _attention(table: Any) -> Iterator[str]:
    group = table.num_heads / table.num_key_value_heads
    table = table[
        (table.window_size == 0) & (table.step >= 127) & group.between(2, 16) & (table.batch_size <= 256)
    ]
    for (size, dtype), rows in table[table.head_dim <= 256].groupby(["head_dim", "kv_cache_dtype"]):
        heads = rows.batch_size * rows.num_key_value_heads
        call_s, head_s, byte_s = _fit(rows, heads, heads * rows.step * 2 * size * _DTYPES[dtype])
        yield (
            f"attention, head size {size}, {dtype}: {call_s * 1e6:.1f} µs, {head_s * 1e9:.0f} ns for each KV head of "
            f"a sequence, {1e-12 / byte_s:.2f} TB/s"
        )


def _products(table: Any) -> Iterator[str]:
    table = table[(table.n >= 2048) & table.k.between(2048, 16384)]
    for dtype, size in _DTYPES.items():
        rows = table[table.gemm_dtype == dtype]
        few, many = rows[rows.m <= 64], rows[rows.m.isin([512, 1024, 2048, 4096, 8192])]
        call_s, byte_s, _ = _fit(few, few.n * few.k * size, few.m * few.k)
        _, flop_s, input_s = _fit(many, 2.0 * many.m * many.n * many.k, many.m * many.k)
        yield (
            f"products, {dtype}: up to 64 tokens {call_s * 1e6:.1f} µs and {1e-12 / byte_s:.2f} TB/s; from 512 "
            f"tokens {1e-12 / flop_s:.0f} TFLOP/s and {input_s * 1e12:.1f} ps for each input number"
        )


def main() -> int:
    """Print the fits of each GPU."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("wheel", type=Path)
    path = parser.parse_args().wheel
    try:
        with zipfile.ZipFile(path) as wheel:
            for system in _SYSTEMS:
                attention, products = (
                    pd.read_parquet(
                        io.BytesIO(wheel.read(_TABLE.format(system=system, kind=kind, name=name)))
                    )
                    for kind, name in (("attention", "generation_attention"), ("gemm", "gemm"))
                )
                print(system, *_attention(attention), *_products(products), sep="\n  ")
    except (OSError, KeyError, zipfile.BadZipFile) as error:
        print(f"{path}: {error}; give the wheel of aiconfigurator-core 0.12.0", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
