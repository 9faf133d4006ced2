"""A wrapper that runs a program inside a Slurm step and reliably reports its exit status.

Run it as `python -m executor.system.launchers.task GPUS ARGV...`. It is needed because srun exits with 0 if
the node dies (seen with Slurm 22.05).

The wrapper writes two JSON lines to stdout: `{"step": ID, "pid": PID}` once it can handle signals, and
`{"status": N}` once the program and its descendants have exited. Stdout travels over srun's connection, which
avoids stale reads from a shared file system. The program's own output goes to stderr, with the values of
environment variables redacted if their names suggest secrets.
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
"""The name of a variable that holds the container runtime's prefix, such as `APPTAINERENV_`, for overriding
the image's variables.
"""
IGNORES_SIGTERM: Final = "_LIBRA_IGNORES_SIGTERM"
"""The name of a variable that makes the program ignore SIGTERM. Slurm announces a preemption by sending that
signal to every process of every step.
"""
_ORPHAN_GRACE_S: Final = 5.0
_SHORTEST_SECRET: Final = 8
"""The minimum length of a value to redact. Shorter values are flags, such as HF_HUB_DISABLE_IMPLICIT_TOKEN=1,
and would match all over a log.
"""


def visible_devices(gpus: Iterable[int], environ: Mapping[str, str]) -> str:
    """Return the CUDA_VISIBLE_DEVICES value for `gpus`, which index the devices visible in `environ`.

    Raises IndexError if an index is out of range.
    """
    ours = environ.get("CUDA_VISIBLE_DEVICES")
    names = None if ours is None else [name for name in ours.split(",") if name]
    return ",".join(str(gpu) if names is None else names[gpu] for gpu in gpus)


def device_env(gpus: Iterable[int], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that select `gpus`.

    They default CUDA to PCI bus order, so that its numbering matches Slurm and nvidia-smi.
    """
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
    """Run the program on the given GPUs and return its exit status.

    Args:
        gpus: A JSON list of indices into the GPUs that Slurm makes visible to this step.
    """
    devices, prefix = device_env(json.loads(gpus), os.environ), os.environ.pop(ENV_PREFIX, "")
    os.environ.update(devices | {prefix + name: value for name, value in devices.items()})
    # Block the signals before starting a thread that could receive them.
    signal.pthread_sigmask(signal.SIG_BLOCK, guard.WATCHED)
    if os.environ.pop(IGNORES_SIGTERM, ""):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The program inherits this.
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
