"""Writes the self-test's tiny models in a subprocess, so that this process does not need torch."""

import subprocess
import sys
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.usercode.shadowing import module_command

_MODEL_S: Final = 300.0


def write_tiny_model(folder: Path, num_experts: int = 0, **sizes: int) -> None:
    """Write a tiny random model to `folder`, passing `sizes` to `make_tiny_model`.

    Every token is routed to all experts, because in bfloat16 the engine and trainer would sometimes select
    different ones. Raises UserError on failure.
    """
    argv = module_command(sys.executable, "executor.testing.tiny_model")
    argv += [str(folder), "--initializer-range", "0.1"]
    argv += [f"--{name.replace('_', '-')}={size}" for name, size in sizes.items()]
    if num_experts:
        argv += ["--num-experts", str(num_experts), "--experts-per-token", str(num_experts)]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=_MODEL_S, check=False)
    except subprocess.TimeoutExpired:
        raise UserError(
            f"no model was written in {_MODEL_S:g} s; check its file system", place=folder.parent
        ) from None
    if done.returncode:
        last_line = done.stderr.strip().rpartition("\n")[2]
        fix = "free space there, and use the Python of `make install-gpu` or `make install-real`"
        raise UserError(f"the tiny model cannot be written ({last_line})", place=folder.parent, fix=fix)
