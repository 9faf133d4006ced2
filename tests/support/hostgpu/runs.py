"""Whole runs on stand-in GPUs, and their comparison with transformers on the CPU."""

import contextlib
import json
import os
import signal

from executor.config import resolve_for_executor
from executor.startup.plan import make_plan
from executor.storage.run_state import request_stop
from executor.testing.tiny_model import make_tiny_model
from libra.config.document import apply_sets, load_document
from sim.validation.replay import replay
from tests.real.test_run import ROOT, Command, attempts_of, steps_of
from tests.support.oracle import train_again

VENV = ROOT / os.environ.get("GPU_VENV", ".venv-gpu")
PYTHON = str(VENV / "bin/python")
JOB = ROOT / "tests/emulated/job.yaml"
_GROUP_SIZE, _LR = 4, 1e-3


def tiny_model(folder, **sizes):
    """Return a model whose weights bfloat16 holds exactly, so that GPU and CPU start alike."""
    from safetensors.torch import load_file, save_file

    file = make_tiny_model(folder, initializer_range=0.1, **sizes) / "model.safetensors"
    save_file(
        {name: each.bfloat16().float() for name, each in load_file(file).items()}, file, {"format": "pt"}
    )
    return folder


def on_gpus(count, *, train, instances):
    """Return the settings of a split placement on one host."""
    placement = ("colocate=false", f"cluster.gpus_per_node={count}", f"train_gpus={train}")
    return (*placement, f"heterogeneous_rollout.instances={instances}")


def ledger_of(out):
    return out.with_name("ledger.jsonl")


@contextlib.contextmanager
def running(model, out, *sets, experiment=JOB):
    """Start a run, and end it with the block if it has not ended by then."""
    logged = [f"workload.environment.log_path={ledger_of(out)}"] * (experiment == JOB)
    command = Command(str(experiment), model, out, *logged, *sets, python=PYTHON)
    try:
        yield command
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(command.process.pid, signal.SIGINT)
        command.end()
    command.assert_gone()
    assert "slower stock route" not in command.text()


def finished(model, out, *sets):
    """Run to the end, and return the folder."""
    with running(model, out, *sets) as command:
        assert command.end() == 0, command.text()
    return out


def stop(command):
    """End a run that has no last step, with a checkpoint."""
    request_stop(command.out, save=True)
    assert command.end() == 130, command.text()


def assert_engines_follow(out, most=0.03):
    """The engines' log-probs of sampled tokens are the trainer's in every step, and the record replays."""
    gaps = [row["figures"]["logprob_diff_mean"] for row in steps_of(out) if row["figures"]["updated"]]
    print(f"\nlog-probs differ by at most {max(gaps):.3f} in {len(gaps)} steps")
    assert len(gaps) >= 2
    assert max(gaps) < most
    assert {replay(each).difference for each in attempts_of(out)} == {""}


def assert_trained_as_on_the_cpu(out, model):
    """Gradient norms and the exported weights are those of transformers with Adam in float32, within rounding."""
    import torch
    from safetensors.torch import load_file

    from executor.cli.main import main

    assert_engines_follow(out)
    exported = out / "final"
    if not exported.exists():
        exported = out.with_name("exported")
        assert main(["export", str(out), "--out", str(exported)]) == 0
    rows, seed = steps_of(out), json.loads((attempts_of(out)[0] / "manifest.json").read_text())["seed"]
    norms, wanted = train_again(model, ledger_of(out), rows, seed=seed, group_size=_GROUP_SIZE, lr=_LR)
    found, start = (load_file(each / "model.safetensors") for each in (exported, model))
    moved, apart = (
        float(torch.cat([(each[name] - wanted[name]).abs().ravel() for name in start]).mean())
        for each in (start, found)
    )
    error = max(
        abs(row["figures"]["grad_norm"] / norm - 1) for row, norm in zip(rows, norms, strict=True) if norm
    )
    print(
        f"gradient norms differ by at most {error:.1%}, and weights by {apart / moved:.1%} of their movement"
    )
    assert error < 0.05
    assert apart < 0.2 * moved


def plan_of(model, *sets):
    """Return the plan of the tests' job, with the engines of the GPU packages."""
    document = load_document(JOB)
    apply_sets(document, [f"executor.model_path={model}", f"executor.engines.python={PYTHON}", *sets])
    return make_plan(resolve_for_executor(document))
