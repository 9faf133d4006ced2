"""Run the checks and calibrations that fit this host, and give a verdict on each.

    python -m benchmarks.gpu.qualify --model-shape qwen3-4b --out runs/host

It checks the trainer, calibrates the engine at each TP size that the host has GPUs for, and runs whole steps beside
their prediction. `libra executor selftest` tries what needs several GPUs.
A check that fails does not stop the others. Name OUT/costs.yaml as an experiment's `base_config` to simulate with
what was measured.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import yaml

from benchmarks.gpu.engine import installed_vllm
from benchmarks.gpu.progress import Progress
from benchmarks.gpu.shapes import SHAPES, shape_of
from benchmarks.gpu.train import catalogue_gpu, own_process
from benchmarks.gpu.train_step import find_device
from benchmarks.gpu.whole_run.e2e import write_json
from benchmarks.gpu.whole_run.multi import _count_gpus
from executor.selftest.runs import MAX_LOGPROB_DIFF
from libra.core.errors import UserError, refused_by_file_system
from libra.cost.hardware import GIB, find_gpu, kv_capacity_tokens

_SMALL_SHAPE: Final = "qwen3-0.6b"
_TRAIN_BYTES_PER_PARAMETER: Final = 28
"""The 18 bytes of weights, gradients and Adam, with room for the activations of the phase `e2e`."""
_FROM_STEPS: Final = ("train", "sync", "transition")
"""The sections of `cost` that whole steps calibrate. Their factor on engine steps would apply to TP 1 only."""


class _Skipped(Exception):
    """The check does not fit this host."""


@dataclass
class _Host:
    """Runs each check in processes of its own, so that a crash or leaked device memory costs only that check."""

    out: Path
    gpu: str
    num_gpus: int
    shape: str
    cost: dict[str, Any] = field(default_factory=dict[str, Any])
    calibrations: dict[int, Path] = field(default_factory=dict[int, Path])

    @property
    def trained_shape(self) -> str:
        """The shape itself if it trains on one GPU, and otherwise a small one."""
        needed = shape_of(self.shape).num_params * _TRAIN_BYTES_PER_PARAMETER
        return self.shape if needed < find_gpu(self.gpu).memory_gib * GIB else _SMALL_SHAPE

    def _run(self, check: str, module: str, *arguments: object) -> None:
        log = self.out / f"{check}.log"
        with log.open("ab") as file:
            command = [sys.executable, "-m", module, *map(str, arguments)]
            status = subprocess.run(command, stdout=file, stderr=subprocess.STDOUT, check=False).returncode
        if status:
            last = log.read_text(errors="replace").strip().rpartition("\n")[2]
            raise UserError(f"{last or f'{module} ended with status {status}'} (see {log})")

    def _phases(self, check: str, phases: str, shape: str, *more: object) -> Path:
        named = ["--gpu", self.gpu] if self.num_gpus else []
        options = ["--phases", phases, "--model-shape", shape, "--out", self.out / check, *named]
        self._run(check, "benchmarks.gpu", *options, *more)
        return self.out / check

    def trainer(self) -> str:
        self._phases("trainer", "verify", self.trained_shape)
        return f"gradients, offloading and resuming are right for {self.trained_shape}"

    def engine(self, tp: int) -> str:
        check, model = f"engine_tp{tp}", shape_of(self.shape)
        if tp > max(1, self.num_gpus):
            raise _Skipped(f"needs {tp} GPUs")
        try:
            kv_capacity_tokens(find_gpu(self.gpu), model, tp, 0.9)
        except UserError as error:
            raise _Skipped(str(error)) from None
        folder, file = self._phases(check, "decode,mixed", self.shape, "--tp", tp), self.out / f"{check}.yaml"
        self._run(check, "benchmarks.gpu.check", folder)
        options = _engine_options(json.loads((folder / "facts.json").read_text()))
        options += ["--gpu", self.gpu, "--model", model.name, "--tp", str(tp), "--out", str(file)]
        self._run(check, "sim", "calibrate", folder / "grid.csv", folder / "mixed.csv", *options)
        self.calibrations[tp] = file
        return f"calibrated for {model.name}"

    def steps(self) -> str:
        is_own = self.trained_shape == self.shape
        sets: list[str] = []
        if is_own and 1 in self.calibrations:
            sets = ["--set", f"cost.rollout.calibrations={json.dumps([str(self.calibrations[1])])}"]
        folder = self._phases("steps", "e2e,bare", self.trained_shape, *sets)
        ours, bare = (json.loads((folder / f"{name}.json").read_text()) for name in ("e2e", "bare"))
        if not (apart := ours["measured"]["logprob_diff_mean"]) <= MAX_LOGPROB_DIFF:
            raise UserError(f"the log-probs of engine and trainer differ by {apart:.3g}")
        if is_own:
            self._run("steps", "sim", "calibrate", "--run", folder / "e2e/run", "--out", folder / "fit.yaml")
            fitted = yaml.safe_load((folder / "fit.yaml").read_text())["cost"]
            self.cost = {name: fitted[name] for name in _FROM_STEPS if name in fitted}
            self.cost.setdefault("train", {}).setdefault("fixed_s", 0.0)  # as in the run
        return (
            f"a step of {self.trained_shape} takes {ours['measured']['step_s']:.3g} s, predicted with an error of "
            f"{ours['error_percent']['step_s']:+.0f} %; "
            f"rollout has {bare['libra_over_bare']:.2f} of bare vLLM's throughput"
        )

    def write_costs(self) -> Path | None:
        """Write the settings that make a simulation use the measurements, if there are any."""
        cost = dict(self.cost)
        if self.calibrations:
            cost["rollout"] = {"calibrations": [file.name for file in self.calibrations.values()]}
        if not cost:
            return None
        tree = {"hardware_config": self.gpu, "model_arch_config": shape_of(self.shape).name, "cost": cost}
        path = self.out / "costs.yaml"
        path.write_text("# Measured on one host. Name this file as base_config.\n" + yaml.safe_dump(tree))
        return path


def _engine_options(facts: dict[str, Any]) -> list[str]:
    """Return the flags of `sim calibrate` that describe the measured engine."""
    names = ("dtype", "max_num_seqs", "max_num_batched_tokens", "max_model_len", "block_size")
    options = [f"--{name.replace('_', '-')}={facts['settings'][name]}" for name in names]
    engine, version = facts["vllm"].split()
    options += [
        f"--engine={engine}",
        f"--engine-version={version}",
        f"--kv-capacity-tokens={facts['kv_tokens']}",
    ]
    return options if facts["async_scheduling"] else [*options, "--no-async-scheduling"]


def _find_host(args: argparse.Namespace) -> _Host:
    """Raise UserError for anything that would make every check fail."""
    if args.model_shape and shape_of(args.model_shape).num_experts:
        raise UserError(
            f"--model-shape {args.model_shape}: only four of its layers run here; name a dense shape"
        )
    if args.out.exists() and any(args.out.iterdir()):
        raise UserError(f"--out: {args.out} is not empty; name another folder")
    named = find_gpu(args.gpu) if args.gpu else None
    installed_vllm()
    with own_process() as process:
        device, num_gpus = process.submit(find_device).result(), process.submit(_count_gpus).result()
    if named and not device.is_gpu:
        raise UserError(
            f"--gpu {args.gpu}: torch finds no GPU on this host; leave it out to rehearse on the CPU"
        )
    known = named or catalogue_gpu(device)
    if device.is_gpu and known is None:
        raise UserError(f"--gpu: {device.name} is not in the catalogue; name the GPU to simulate it as")
    args.out.mkdir(parents=True, exist_ok=True)
    shape = args.model_shape or (_SMALL_SHAPE if device.is_gpu else "tiny")
    return _Host(args.out.resolve(), known.name if known else "CPU", num_gpus, shape)


def _run_checks(host: _Host) -> int:
    checks: dict[str, Callable[[], str]] = {"trainer": host.trainer}
    checks |= {f"engine_tp{tp}": partial(host.engine, tp) for tp in (1, 2, 4, 8)}
    checks |= {"steps": host.steps}
    progress, rows, costs = Progress(), list[dict[str, str]](), None
    for name, check in checks.items():
        progress.row(name, f"started; its log is {host.out / name}.log")
        try:
            verdict, detail = "passed", check()
        except _Skipped as reason:
            verdict, detail = "skipped", str(reason)
        except UserError as error:
            verdict, detail = "failed", str(error)
        progress.row(name, verdict)
        rows.append({"check": name, "verdict": verdict, "detail": detail})
        write_json(host.out / "verdicts.json", {"gpu": host.gpu, "num_gpus": host.num_gpus, "rows": rows})
        costs = host.write_costs()
    print("", *(f"{row['check']:11} {row['verdict']:8} {row['detail']}" for row in rows), sep="\n")
    if costs:
        print(f"\nTo simulate with these costs, put this line into an experiment:\nbase_config: {costs}")
    return int(any(row["verdict"] == "failed" for row in rows))


def main(argv: list[str] | None = None) -> int:
    """Return 0 if no check failed, 1 if one did, and 2 for bad input."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gpu.qualify",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    dense = ", ".join(name for name in SHAPES if not shape_of(name).num_experts)
    parser.add_argument("--model-shape", help=f"{dense}; default: {_SMALL_SHAPE}, and tiny on a CPU")
    parser.add_argument("--gpu", help="catalogue name to simulate the GPU as; default: by the device's name")
    parser.add_argument("--out", type=Path, required=True, help="empty or new folder for the results")
    try:
        return _run_checks(_find_host(parser.parse_args(argv)))
    except (UserError, OSError) as error:
        print(error if isinstance(error, UserError) else refused_by_file_system(error), file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
