"""Compare the presets that are fitted to PolyTrace with the traces themselves, by each reference method's speed-up.

    python -m benchmarks.accuracy.fitted_presets FOLDER [--seeds 20] [--first-seed 8400] [--preset NAME] [--figures]

FOLDER has the extracts, as tables of turns with the names in `JOBS`. Each reference of the benchmark runs on both
workloads, colocated if it can and split otherwise. A speed-up is the geometric mean over the seeds of its throughput
over that of `sync`. The exit status is 1 if one differs by more than `TOLERANCE`.
`--figures` prints the statistics that the presets hold, for the trace and for the preset, and simulates nothing.
"""

import argparse
import logging
import sys
import warnings
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd
from scipy.stats import norm

import sim
from libra.core.errors import ResultWarning
from libra.core.streams import stream
from libra.workloads.check import drain
from libra.workloads.opening import TurnTableWorkload, open_workload
from libra.workloads.preset import load_preset
from libra.workloads.synthetic import PresetWorkload
from sim.benchmarking.suite import BASELINE, read_references

TOLERANCE: Final = 0.07
_NEEDS_REWARDS: Final = ("greso",)
_NEEDS_SPLIT: Final = ("one_step", "laminar", "cmlfq")
_RANKS: Final = (0.01, 0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.998, 0.999, 0.9995)


class Job(NamedTuple):
    trace: str
    batch_size: int
    total_steps: int


JOBS: Final = {
    "polytrace_math": Job("polytrace_dapo_32b.csv", 512, 6),
    "polytrace_code": Job("polytrace_deepcoder_14b.csv", 128, 5),
    "polytrace_search": Job("polytrace_search_r1_7b.csv", 256, 8),
}
_REPLICAS: Final = "heterogeneous_rollout.instances"
_COLOCATED: Final[dict[str, Any]] = {"colocate": True, "train_gpus": 8, _REPLICAS: [{"tp": 2, "count": 4}]}
_SPLIT: Final[dict[str, Any]] = {
    "train_gpus": 4,
    _REPLICAS: [{"tp": 2, "count": 2}],
    "cost.sync.mode": "disk",
}


def experiment_of(job: Job, workload: dict[str, Any]) -> dict[str, Any]:
    """Return a job of Qwen3-8B on 8 H100 at a staleness bound of 2, without its placement."""
    return {
        "name": "fitted",
        "hardware_config": "H100",
        "model_arch_config": "Qwen3-8B",
        "cost": {"profile": "libra"},
        "cluster": {"num_nodes": 1, "gpus_per_node": 8},
        "n_samples": 8,
        "batch_size": job.batch_size,
        "total_steps": job.total_steps,
        "max_head_offpolicyness": 2,
        "max_concurrent_rollouts": 2 * job.batch_size,
        "start_ahead": {"max_environments": 5 * job.batch_size},
        "heterogeneous_rollout": {"max_model_len": 40960, "scheduling": {"max_queue_length": 4096}},
        "trainer": {"micro_batch_tokens": 40960, "train_tp_size": 2},
        "workload": workload,
    }


def with_reward_times(trace: Path, preset: str) -> pd.DataFrame:
    """Return the trace with the preset's reward times on its last turns, because the extracts have none."""
    table: Any = pd.read_csv(trace)
    is_last = ~table.duplicated("trajectory_id", keep="last")
    z = stream(0, "benchmarks.reward_times").standard_normal(int(is_last.sum()))
    table.loc[is_last, "tool_latency_s"] = load_preset(preset).tools[-1].latency_s.at(z)
    return table


def throughputs(experiment: dict[str, Any], name: str, method: dict[str, Any], seeds: range) -> list[Any]:
    """Return a method's throughput on each seed."""
    settings = (_SPLIT if name in _NEEDS_SPLIT else _COLOCATED) | method
    runs = (sim.run(experiment, set=settings, seed=seed, record="summary") for seed in seeds)
    return [run.summary["trained_tokens_per_s"] for run in runs]


def compare(preset: str, folder: Path, seeds: range) -> pd.DataFrame:
    """Return each reference's speed-up on both workloads, their relative difference and its standard error."""
    job = JOBS[preset]
    trace = with_reward_times(folder / job.trace, preset)
    num_prompts = trace["prompt_id"].nunique()  # Spare prompts let a stale run end without its stragglers.
    workloads: dict[str, dict[str, Any]] = {
        "trace": {"kind": "turns", "path": trace, "order": "sample"},
        "preset": {"kind": "preset", "preset": preset, "num_prompts": num_prompts},
    }
    methods = {name: own for name, own in read_references().items() if name not in _NEEDS_REWARDS}
    logs: dict[str, Any] = {}
    for kind, workload in workloads.items():
        experiment = experiment_of(job, workload)
        rates = pd.DataFrame(
            {name: throughputs(experiment, name, own, seeds) for name, own in methods.items()}
        )
        logs[kind] = np.log(rates.drop(columns=BASELINE).div(rates[BASELINE], axis=0))
    found = pd.DataFrame({kind: np.exp(each.mean()) for kind, each in logs.items()})
    found["difference"] = found["preset"] / found["trace"] - 1
    found["standard error"] = np.hypot(logs["trace"].sem(), logs["preset"].sem())
    return found


def figures(workload: PresetWorkload | TurnTableWorkload) -> str:
    """Return the percentiles and correlations of a workload."""
    chunks = drain(open_workload(workload, seed=11, n_samples=8, base_dir=Path()))
    turns: Any = pd.concat(
        pd.DataFrame(
            {
                "group": np.repeat(chunk.group_id, np.diff(chunk.first_turn)),
                "trajectory": np.repeat(chunk.trajectory_id, np.diff(chunk.first_turn)),
                "prompt": chunk.prompt_tokens,
                "output": chunk.output_tokens,
                "payload": chunk.payload_tokens,
                "tool_s": chunk.tool_latency_s,
            }
        )
        for chunk in chunks
    )
    whole = turns.groupby("trajectory").agg(
        group=("group", "first"),
        prompt=("prompt", "first"),
        output=("output", "sum"),
        turns=("output", "size"),
    )
    calls = turns[turns.duplicated("trajectory", keep="last")]
    columns = [whole["prompt"], whole["output"], whole["turns"], calls["payload"], calls["tool_s"]]
    table = pd.DataFrame([each.quantile(_RANKS) for each in columns if len(each)])
    lines = [table.round(3).to_string(), f"group_correlation {_likeness(whole, 'output', 'group'):.2f}"]
    if len(calls):
        lines.append(f"payload_correlation {_likeness(calls, 'payload', 'trajectory'):.2f}")
        lines.append(f"turns_output_correlation {_scores(whole['turns']).corr(_scores(whole['output'])):.2f}")
    return "\n".join(lines)


def _scores(values: Any) -> Any:
    return pd.Series(norm.ppf((values.rank() - 0.5) / len(values)))


def _likeness(table: Any, column: str, by: str) -> float:
    """Return the intraclass correlation of a column's normal scores."""
    scores = _scores(table[column])
    return float(1 - scores.groupby(table[by].to_numpy()).var().mean() / scores.var())


def main() -> int:
    """Print a table for each preset."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("folder", type=Path, help="the folder of the extracts")
    parser.add_argument("--seeds", type=int, default=20, help="seeds of each method and workload")
    parser.add_argument("--first-seed", type=int, default=8400, help="the first of them")
    parser.add_argument("--preset", action="append", choices=list(JOBS), help="only this preset")
    parser.add_argument("--figures", action="store_true", help="print the fitted statistics")
    args = parser.parse_args()
    presets: list[str] = args.preset or list(JOBS)
    if args.seeds < 2:
        parser.error(f"--seeds is {args.seeds}; give 2 or more")
    if missing := [JOBS[name].trace for name in presets if not (args.folder / JOBS[name].trace).is_file()]:
        parser.error(f"{args.folder} has no {missing[0]}; give the folder of the extracts")
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", ResultWarning)
    worst = 0.0
    for name in presets:
        if args.figures:
            print(
                f"{JOBS[name].trace}\n{figures(TurnTableWorkload(path=str(args.folder / JOBS[name].trace)))}"
            )
            print(f"{name}\n{figures(PresetWorkload(preset=name, num_prompts=1500))}\n")
            continue
        found = compare(name, args.folder, range(args.first_seed, args.first_seed + args.seeds))
        print(f"{name}\n{found.round(3).to_string()}\n", flush=True)
        worst = max(worst, float(np.abs(found["difference"].to_numpy()).max()))
    return int(worst > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())
