"""A Slurm step's task: `python -m executor.system.launchers.task GPUS ARGV...` runs a program, and tells its end.

srun's status cannot be trusted: it is 0 when the step's node dies (seen with Slurm 22.05). So this writes records of
its own to stdout, a line of JSON each: `{"step": ID}` once it takes signals, and `{"status": N}` when the program and
all that it started are gone. They travel with srun's connection, so no file system has to be up to date. The
program's own output goes to stderr, without the values of variables that are named like secrets.
"""

import json
import os
import signal
import sys
import threading
from collections.abc import Iterable, Mapping
from typing import Final

from executor.system.launchers import guard
from libra.system.slurm.config import SECRET_NAME

DEVICE_VARIABLES: Final = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER")
ENV_PREFIX: Final = "_LIBRA_ENV_PREFIX"
"""Names the prefix under which a container runtime takes variables that must override its image's."""
_ORPHAN_GRACE_S: Final = 5.0
_SHORTEST_SECRET: Final = 8
"""Anything shorter is a switch, such as HF_HUB_DISABLE_IMPLICIT_TOKEN=1, and would be found all over a log."""


def visible_devices(gpus: Iterable[int], environ: Mapping[str, str]) -> str:
    """CUDA_VISIBLE_DEVICES for these of the GPUs that `environ` leaves to us. Raises IndexError."""
    ours = environ.get("CUDA_VISIBLE_DEVICES")
    names = None if ours is None else [name for name in ours.split(",") if name]
    return ",".join(str(gpu) if names is None else names[gpu] for gpu in gpus)


def device_env(gpus: Iterable[int], environ: Mapping[str, str]) -> dict[str, str]:
    """Variables that select these GPUs. Slurm and nvidia-smi number them by bus, which CUDA does only if told."""
    order = environ.get("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    return {"CUDA_VISIBLE_DEVICES": visible_devices(gpus, environ), "CUDA_DEVICE_ORDER": order}


def _relay(output: int, log: int) -> None:
    secrets = {
        value: b"<" + name + b">"
        for name, value in os.environb.items()
        if SECRET_NAME.fullmatch(os.fsdecode(name)) and len(value) >= _SHORTEST_SECRET
    }
    with open(output, "rb") as lines, open(log, "wb") as out:
        for line in lines:
            for value, name in secrets.items():
                line = line.replace(value, name)
            out.write(line)
            out.flush()


def main(gpus: str, *argv: str) -> int:
    """Run the program; its status. gpus: a JSON list, see rule L3 of `executor.system.launchers.base`."""
    devices, prefix = device_env(json.loads(gpus), os.environ), os.environ.pop(ENV_PREFIX, "")
    os.environ.update(devices | {prefix + name: value for name, value in devices.items()})
    signal.pthread_sigmask(signal.SIG_BLOCK, guard.WATCHED)  # before there is a thread that could take them
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    output, program_writes = os.pipe()
    relay = threading.Thread(target=_relay, args=(output, os.dup(2)), daemon=True)
    relay.start()
    os.write(1, json.dumps({"step": os.environ["SLURM_STEP_ID"], "pid": os.getpid()}).encode() + b"\n")
    status = guard.run(argv, os.getppid(), _ORPHAN_GRACE_S, output=program_writes)
    os.close(program_writes)
    relay.join(_ORPHAN_GRACE_S)
    os.write(1, json.dumps({"status": status}).encode() + b"\n")
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
