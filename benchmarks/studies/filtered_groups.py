"""A job whose rollout work triples, because dynamic sampling discards ever more groups, while training's stays.

    python -m benchmarks.studies.filtered_groups [--seeds 3] [--out runs/filtered_groups]

The lengths are those of the preset polytrace_code. That the share of groups with equal rewards rises from 20 to 75 %
is an assumption. The best static split is the fastest of 15 layouts that were simulated on the first table.
"""

import argparse
import sys
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd

import sim
from libra.workloads.synthetic import PresetWorkload, SyntheticSource

_STEPS: Final = 60
_BATCH_SIZE: Final = 128
_GROUP_SIZE: Final = 8
_EQUAL_SHARES: Final = (0.2, 0.75)
_INSTANCES: Final = "heterogeneous_rollout.instances"
_PLANNER: Final = "global_resource_planner"
SETUPS: Final[dict[str, dict[str, Any]]] = {
    "best static split": {"train_gpus": 14, _INSTANCES: [{"tp": 2, "count": 9}], "trainer.train_cp_size": 2},
    "planner's first split": {
        _PLANNER: {
            "enabled": True,
            "initial_allocation_strategy": "grp",
            "runtime_dynamic_reconfiguration_enabled": False,
        }
    },
    "everything on": {
        _PLANNER: {
            "enabled": True,
            "initial_allocation_strategy": "grp",
            "runtime_reconfigure_training": True,
            "elastic_hybrid_planning_enabled": True,
            "runtime_cluster_swap_enabled": True,
        }
    },
}


def turns(seed: int) -> pd.DataFrame:
    """Return a table of rollouts that lasts for all steps, and for the batches that start ahead of the last."""
    num_kept = _STEPS * _BATCH_SIZE // _GROUP_SIZE
    rng = np.random.default_rng(seed)
    are_equal: list[bool] = []
    kept = 0
    while kept < 1.15 * num_kept:
        are_equal.append(bool(rng.random() < np.interp(kept, (0, num_kept), _EQUAL_SHARES)))
        kept += not are_equal[-1]
    workload = PresetWorkload(preset="polytrace_code", num_prompts=len(are_equal))
    source = SyntheticSource(workload, seed=seed, n_samples=_GROUP_SIZE)
    chunks = [source.chunk(index) for index in range(source.num_chunks)]
    ids = np.arange(len(are_equal) * _GROUP_SIZE)
    columns = {
        "trajectory_id": ids,
        "prompt_id": ids // _GROUP_SIZE,
        "turn": 0,
        "prompt_tokens": np.concatenate([chunk.prompt_tokens for chunk in chunks]),
        "output_tokens": np.concatenate([chunk.output_tokens for chunk in chunks]),
        "reward": np.where(np.repeat(are_equal, _GROUP_SIZE), 1, ids % 2),
    }
    return pd.DataFrame(columns)


def job(folder: Path, seed: int = 1) -> dict[str, Any]:
    """Write the rollouts into the folder, and return the job on them, with its setups as a sweep."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder.resolve() / f"filtered_turns_{seed}.csv"
    turns(seed).to_csv(path, index=False)
    return {
        "name": "filtered_groups",
        "hardware_config": "H20",
        "model_arch_config": "Qwen3-8B",
        "cluster": {"num_nodes": 4, "gpus_per_node": 8},
        "cost": {"profile": "generic"},
        "train_gpus": 12,
        "batch_size": _BATCH_SIZE,
        "n_samples": _GROUP_SIZE,
        "total_steps": _STEPS,
        "max_concurrent_rollouts": 1024,
        "max_head_offpolicyness": 4,
        "heterogeneous_rollout": {
            "max_model_len": 20480,
            "instances": [{"tp": 4, "count": 5}],
            "scheduling": {"max_queue_length": 1024},
        },
        "policies": {"training": {"dynamic_sampling": True}},
        "workload": {"kind": "turns", "path": str(path), "order": "file"},
        "sim": {"metrics_period_s": 0},
        "sweep": {"seeds": 1, "axes": {"setup": SETUPS}},
    }


def main() -> int:
    """Print each setup's throughput over the best static split's, for each table of rollouts."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.studies.filtered_groups", description=__doc__)
    parser.add_argument("--seeds", type=int, default=3, help="tables of rollouts")
    parser.add_argument("--out", type=Path, default=Path("runs/filtered_groups"))
    args = parser.parse_args()
    for seed in range(1, args.seeds + 1):
        sweep = sim.sweep(job(args.out, seed), record="summary", out=args.out / str(seed))
        speeds = sweep.frame.set_index("setup")["trained_tokens_per_s"]
        ratios = speeds / speeds["best static split"]
        print(f"seed {seed}:", ", ".join(f"{name} {ratio:.3f}" for name, ratio in ratios.items()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
