"""Trains `make train`'s task with Libra and with TRL from the same `GRPOConfig`, on this machine's CPU.

    make .venv-trl/.installed
    python -m benchmarks.execution.beside_trl --out runs/beside_trl --seeds 0 1 2

The sides take turns, and each has all cores. TRL generates with transformers, its default. A step's time is the mean
over the steps that follow no evaluation, since Libra generates during one. The time to the target reward counts from
the process's start, without evaluation.
"""

import argparse
import json
import subprocess
import sys
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, Final

from executor.tasks.builtin.toy_tasks import Lookup
from libra.config.tasks.questions import COLORS, LookupConfig
from libra.record.learning import read_curve

_SIDES: Final = Path(__file__).with_name("beside_trl_sides.py")
_TARGET: Final = 0.8
_SETTINGS: Final = {
    "max_steps": 16, "per_device_train_batch_size": 8, "gradient_accumulation_steps": 4, "num_generations": 8,
    "max_completion_length": 8, "learning_rate": 1e-5, "lr_scheduler_type": "constant", "adam_beta2": 0.95,
    "use_cpu": True, "bf16": False, "gradient_checkpointing": False, "save_strategy": "no",
}  # fmt: skip


def _rows(config: LookupConfig) -> list[dict[str, Any]]:
    system = {"role": "system", "content": config.system_prompt}
    tasks = Lookup(config).tasks
    return [
        {"prompt": [system, {"role": "user", "content": each.text}], "answer": each.answer} for each in tasks
    ]


def _run(python: str, side: str, folder: Path, job: dict[str, Any]) -> dict[str, Any]:
    """Train one side unless an earlier call has, and return its figures."""
    result = folder / "result.json"
    if not result.exists():
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "job.json").write_text(json.dumps(job | {"began_at": time.time()}))
        with (folder / "log").open("w") as log:
            subprocess.run([python, _SIDES, side, folder], check=True, stdout=log, stderr=subprocess.STDOUT)
    found = json.loads(result.read_text())
    if side == "libra":
        found |= _libras_times(folder / "run", found["first_step_at_s"])
    ends_s, rewards = found["step_ends_s"], {int(step): each for step, each in found["rewards"].items()}
    reached = next((step for step, each in sorted(rewards.items()) if step and each >= _TARGET), None)
    return {
        "step_s": fmean(b - a for step, (a, b) in enumerate(pairwise(ends_s), 1) if step not in rewards),
        "rewards": rewards,
        "to_target_s": reached and ends_s[reached - 1],
    }


def _libras_times(root: Path, first_step_at_s: float) -> dict[str, Any]:
    """Put the steps' ends on the process's clock. A step that follows an evaluation gets the others' mean rollout."""
    steps, evaluations = read_curve(root / "steps.jsonl"), read_curve(root / "eval.jsonl")
    rewards = {each["version"]: each["reward_mean"] for each in evaluations}
    waits_s = {a["version"]: b["started_s"] - a["finished_s"] for a, b in pairwise(steps)}
    usual_s = fmean(each for version, each in waits_s.items() if version not in rewards)
    ends_s = [first_step_at_s - evaluations[0]["duration_s"]]
    for version, step in enumerate(steps[1:], 1):
        wait_s = usual_s if version in rewards else waits_s[version]
        ends_s.append(ends_s[-1] + wait_s + step["finished_s"] - step["started_s"])
    return {"step_ends_s": ends_s, "rewards": rewards}


def _summary(side: str, runs: list[dict[str, Any]]) -> str:
    finals = [each["rewards"][max(each["rewards"])] for each in runs]
    spread = f" ±{stdev(finals):.2f}" if len(runs) > 1 else ""
    times = ", ".join(
        "never" if each["to_target_s"] is None else f"{each['to_target_s']:.0f}" for each in runs
    )
    step_s = fmean(each["step_s"] for each in runs)
    return f"{side:6}{step_s:5.1f} s a step; held-out reward {fmean(finals):.2f}{spread}; s to {_TARGET}: {times}"


def main() -> None:
    """Run both sides for each seed, and write `results.json`."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--eval-steps", type=int, default=4, choices=(2, 4, 8, 16))
    parser.add_argument("--trl-python", default=".venv-trl/bin/python")
    parser.add_argument("--trl-micro-batch-size", type=int, default=8, choices=(4, 8, 16, 32))
    args = parser.parse_args()
    task = LookupConfig()
    job = {"train": _rows(task), "test": _rows(replace(task, split="test")), "colors": COLORS}
    job |= {"model": "HuggingFaceTB/SmolLM2-135M-Instruct", "eval_steps": args.eval_steps}
    size = args.trl_micro_batch_size
    settings = _SETTINGS | {"per_device_train_batch_size": size, "gradient_accumulation_steps": 32 // size}
    results: dict[str, list[dict[str, Any]]] = {"libra": [], "trl": []}
    for seed in args.seeds:
        for side, python in (("libra", sys.executable), ("trl", args.trl_python)):
            folder = args.out.absolute() / f"{side}-{seed}"
            results[side].append(
                {"seed": seed} | _run(python, side, folder, job | {"args": settings | {"seed": seed}})
            )
            print(side, json.dumps(results[side][-1]), flush=True)
    (args.out / "results.json").write_text(json.dumps({"settings": settings} | results, indent=1) + "\n")
    libra_s, trl_s = (fmean(each["step_s"] for each in runs) for runs in results.values())
    print(
        *(_summary(*each) for each in results.items()),
        f"Libra's step is {trl_s / libra_s:.2f} times as fast",
        sep="\n",
    )


if __name__ == "__main__":
    main()
