"""The gain of `start_ahead` on real CPU engines and a real trainer, beside the simulator's prediction.

    python -m benchmarks.accuracy.start_ahead --out DIR

Timed waits stand in for the sandboxes (`executor.playback`). The prediction is made first, without a calibration.
The exit status is 1 if a measured gain is more than 10 points from its prediction.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import numpy as np
import yaml

import sim
from libra.record.reader import Run

_STEPS, _BATCH, _SAMPLES, _TURNS = 5, 8, 2, 3
_MAX_ERROR_POINTS: Final = 10
_SETUPS: Final[dict[str, dict[str, Any]]] = {
    "off": {"enabled": False},
    "a batch ahead": {"enabled": True},
    "no extra room": {"enabled": True, "max_environments": _BATCH},
}


def _write_turns(path: Path) -> None:
    """Start-ups have a median of 5 s, tool calls of 0.5 s, and final tests of 3 s."""
    rng, rows = np.random.default_rng(0), list[str]()
    for i in range((_STEPS + 2) * _BATCH):
        start_s = rng.lognormal(np.log(5), 0.5)
        for turn in range(_TURNS):
            wait_s = rng.lognormal(np.log(3 if turn == _TURNS - 1 else 0.5), 0.6)
            rows.append(f"{i},{i // _SAMPLES},{turn},{16 + 16 * turn},4,{wait_s:.3f},{start_s:.3f}\n")
    path.write_text(
        "trajectory_id,task,turn,prompt_tokens,output_tokens,tool_latency_s,start_latency_s\n" + "".join(rows)
    )


def _write_experiment(path: Path, start_ahead: dict[str, Any]) -> Path:
    experiment = {
        "name": "start_ahead",
        "hardware_config": "CPU",
        "model_arch_config": "Qwen3-tiny",
        "cluster": {"num_nodes": 1, "gpus_per_node": 2},
        "train_gpus": 1,
        "total_steps": _STEPS,
        "batch_size": _BATCH,
        "n_samples": _SAMPLES,
        "max_concurrent_rollouts": _BATCH,
        "max_head_offpolicyness": 0,
        "start_ahead": start_ahead,
        "workload": {"kind": "turns", "path": "turns.csv"},
        "heterogeneous_rollout": {
            "instances": [{"tp": 1}],
            "max_model_len": 128,
            "engine": {"max_num_seqs": 16, "block_size": 32},
        },
        "executor": {
            "model_path": "model",
            "playback": True,
            "engines": {"dtype": "float32", "kv_cache_memory_bytes": 1 << 25, "startup_timeout_s": 900},
            "weight_sync": {"mode": "disk"},
            "trainer": {"dtype": "float32", "micro_batch_size": _BATCH, "max_seq_length_tokens": 128},
        },
    }
    path.write_text(yaml.safe_dump(experiment))
    return path


def _figures(runs: dict[str, Path]) -> dict[str, dict[str, float]]:
    """Time each run until the end of its last train step. Raises SystemExit if their batches differ."""
    seconds, batches = dict[str, float](), set[str]()
    for name, path in runs.items():
        run: Any = Run.open(path)
        seconds[name] = float(run.train_steps["finished_s"].max())
        rows = run.trajectories.dropna(subset="train_step").sort_values("trajectory_id")
        batches.add(
            rows[["trajectory_id", "train_step", "version_first", "output_tokens"]].to_csv(index=False)
        )
    if len(batches) > 1:
        raise SystemExit("the runs trained on different batches")
    return {
        name: {"seconds": round(each, 1), "gain_percent": round(100 * (seconds["off"] / each - 1), 1)}
        for name, each in seconds.items()
    }


def main() -> int:
    """Predict, measure, and write start_ahead.json."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--out", type=Path, required=True, help="a new folder")
    out: Path = parser.parse_args().out.absolute()
    if out.exists():
        parser.error(f"--out: {out} exists; name a new folder")
    out.mkdir(parents=True)
    _write_turns(out / "turns.csv")
    subprocess.run([sys.executable, "-m", "executor.testing.tiny_model", out / "model"], check=True)
    files = {
        name: _write_experiment(out / f"{i}.yaml", each) for i, (name, each) in enumerate(_SETUPS.items())
    }
    simulated = {name: file.with_suffix(".simulated") for name, file in files.items()}
    for name, file in files.items():
        sim.run(file, out=simulated[name])
    predicted = _figures(simulated)
    print(f"predicted: {predicted}", flush=True)
    for file in files.values():
        subprocess.run(
            [sys.executable, "-m", "executor", "run", file, "--out", file.with_suffix("")], check=True
        )
    measured = _figures({name: file.with_suffix("") / "attempts" / "001" for name, file in files.items()})
    print(f"measured:  {measured}")
    (out / "start_ahead.json").write_text(
        json.dumps({"predicted": predicted, "measured": measured}, indent=1)
    )
    errors = [abs(measured[name]["gain_percent"] - predicted[name]["gain_percent"]) for name in _SETUPS]
    return int(max(errors) > _MAX_ERROR_POINTS)


if __name__ == "__main__":
    sys.exit(main())
