"""Hands the start of an engine or a rank to a preloaded process, and stands in for it. See `server.py`.

Python runs this file at every start while its folder is on PYTHONPATH, so it imports little until it has work.
"""

import gc
import os
import sys

FOLDER_VARIABLE = "LIBRA_TEST_PRELOADED"
PROGRAMS = {
    "executor.engines.cpu_server": "engine",
    "vllm.entrypoints.openai.api_server": "gpu_engine",
    "executor.trainer.worker": "rank",
    "tests.support.first_steps": "fsdp",
    "tests.support.fsdp_ranks": "fsdp",
    "tests.support.joiners": "megatron",
    "tests.support.layouts": "megatron",
    "tests.support.model_families": "megatron",
    "tests.support.streamed_ranks": "megatron",
}
"""The preloading that suits each module. A rank's depends on its backend."""


def use_less_cpu():
    """Tune a program of the tests that runs ranks or engines."""
    import contextlib

    # With the default thresholds, garbage collection takes a quarter of the import time.
    gc.set_threshold(250_000, 20, 100)
    # On busy cores, Gloo's network thread preempts the thread that holds its lock, and then spins. A thread of the
    # batch class, which children inherit, does not preempt others when it wakes up.
    with contextlib.suppress(OSError):  # Some sandboxes forbid it, which only costs time.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _preloading(module, arguments):
    import json

    has_stand_in_gpus = "HOSTGPU_DIR" in os.environ
    if PROGRAMS[module] == "gpu_engine" and not has_stand_in_gpus:
        return None
    if PROGRAMS[module] != "rank":
        return PROGRAMS[module]
    try:
        with open(arguments[0]) as file:
            spec = json.load(file)
    except (IndexError, OSError, ValueError):  # The rank says what is wrong.
        return None
    if spec.get("on_gpus") and not has_stand_in_gpus:
        return None
    return "fsdp" if spec["config"].get("fsdp") else "gpu_megatron" if has_stand_in_gpus else "megatron"


def _stand_in(folder, module, arguments):
    """Pass this process's files and signals to the fork, and end as it does."""
    import contextlib
    import json
    import signal
    import socket

    if not (preloading := _preloading(module, arguments)):
        return
    broker = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    broker.connect(f"{folder}/socket")
    own, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    request = {"preloading": preloading, "argv": [module, *arguments], "python": sys.executable}
    request |= {"env": dict(os.environ), "cwd": os.getcwd()}

    def forward(number, _):
        with contextlib.suppress(OSError):
            own.send(bytes([number]))

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, forward)
    socket.send_fds(broker, [json.dumps(request).encode()], [theirs.fileno(), 0, 1, 2])
    theirs.close()
    broker.close()
    try:
        status = int(own.recv(16))
    except (OSError, ValueError):
        with open(f"{folder}/log") as log:
            sys.stderr.write(f"the preloaded process for {module} has ended:\n{log.read()[-3000:]}")
        status = 70
    if status < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if sys.orig_argv[1:2] == ["-m"] and sys.orig_argv[2].startswith("tests.support."):
    use_less_cpu()
if os.environ.get(FOLDER_VARIABLE) and sys.orig_argv[1:2] == ["-m"] and sys.orig_argv[2] in PROGRAMS:
    _stand_in(os.environ[FOLDER_VARIABLE], sys.orig_argv[2], sys.orig_argv[3:])
