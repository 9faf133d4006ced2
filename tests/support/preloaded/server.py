"""Forks the real tests' engines and ranks from processes that have imported vLLM, Megatron or transformers.

    stand-in (`sitecustomize.py`) ~> broker -> preloaded process -> keeper -> program

Launchers and guards start the stand-in as they would the program. The fork gets its arguments, variables, folder and
standard files. The keeper passes on its signals, reports the exit status, and kills the program and its descendants
if the stand-in is killed. SIGSTOP is not passed on, and the program is no descendant of the launcher.

Libraries read variables when they are imported, so each environment has a preloaded process of its own. Only the
variables of `PER_PROCESS` may differ between the forks of one.
"""

import contextlib
import ctypes
import importlib
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from executor.system.access import SECRET_VARIABLE
from executor.system.importing import lasting_imports
from executor.system.launchers.guard import descendants
from tests.support.preloaded.sitecustomize import FOLDER_VARIABLE, use_less_cpu

ROOT = Path(__file__).resolve().parents[3]
PER_PROCESS = re.compile(
    rf"(LOCAL_)?RANK|TMPDIR|PYTEST_\w+|LIBRA_TEST_\w+|{SECRET_VARIABLE}|VLLM_API_KEY|GLOO_SOCKET_IFNAME|PYTHONPATH"
    "|CUDA_VISIBLE_DEVICES|NCCL_HOSTID|HOSTGPU_COUNT|LIBRA_CACHE_DIR|CRC32C_SW_MODE|OPENBLAS_THREAD_TIMEOUT"
    "|PATH|_|SHLVL|(OLD)?PWD"
)
MOST_PRELOADED = 6
"""Each holds up to 0.7 GB. The one that was used longest ago makes room."""
_LATER_IMPORTS = {
    "engine": (
        *("vllm.v1.engine.async_llm", "vllm.v1.engine.core", "vllm.v1.executor.ray_utils"),
        *(
            "vllm.v1.executor.multiproc_executor",
            "vllm.v1.worker.cpu_worker",
            "vllm.v1.core.sched.async_scheduler",
        ),
        *("vllm.model_executor.models.qwen3", "vllm.model_executor.models.llama"),
        *("vllm.entrypoints.openai.responses.api_router", "vllm.entrypoints.anthropic.api_router"),
        *("vllm.entrypoints.openai.chat_completion.api_router", "vllm.entrypoints.generate.api_router"),
        *("compressed_tensors", "model_hosting_container_standards.sagemaker", "ray.dag"),
    ),
    "megatron": (
        *("executor.trainer.mcore.backend", "executor.trainer.loop.training", "torch._dynamo"),
        "megatron.core.models.gpt.experimental_attention_variant_module_specs",
        "transformers.models.qwen3.modeling_qwen3",  # The check of the final model needs it.
    ),
    "fsdp": ("executor.trainer.fsdp.backend", "executor.trainer.loop.training", "peft", "torch._dynamo"),
    "gpu_engine": (
        *("flashinfer", "flashinfer.comm", "vllm.distributed.device_communicators.cuda_communicator"),
        *(
            "vllm.v1.attention.backends.flash_attn",
            "vllm.v1.worker.gpu_model_runner",
            "vllm.compilation.backends",
        ),
        *("vllm.entrypoints.openai.api_server", "vllm.v1.engine.async_llm", "vllm.v1.engine.core"),
        *("vllm.v1.worker.gpu_worker", "vllm.v1.worker.gpu.model_runner", "vllm.model_executor.models.qwen3"),
    ),
}
"""What a program imports after its first lines. A module that is missing here only costs time."""
_LATER_IMPORTS["gpu_megatron"] = _LATER_IMPORTS["megatron"]
_LONGEST_REQUEST = 1 << 17
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


@contextlib.contextmanager
def running():
    """Run the broker, and yield the folder that `FOLDER_VARIABLE` must name."""
    with (
        tempfile.TemporaryDirectory(prefix="preloaded-") as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        open(f"{folder}/log", "wb") as log,
    ):
        listener.bind(f"{folder}/socket")
        listener.listen(64)
        broker = _start(sys.executable, "broker", listener, os.environ, stdout=log, stderr=log)
        try:
            yield folder
        finally:
            broker.kill()
            broker.wait()


def _start(python, role, connection, env, **files):
    paths = [ROOT / "tests/support/hostgpu/site"] * ("HOSTGPU_DIR" in env) + [ROOT]
    return subprocess.Popen(
        [python, "-P", "-m", __spec__.name, role, str(connection.fileno())],
        env={**env, "PYTHONPATH": os.pathsep.join(map(str, paths)), FOLDER_VARIABLE: ""},
        stdin=subprocess.DEVNULL,
        pass_fds=[connection.fileno()],
        start_new_session=True,
        **files,
    )


def _broker(listener):
    """Pass each request to the preloaded process for its environment, which ends when its connection closes."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    preloaded = {}
    while True:
        with listener.accept()[0] as client:
            data, files, *_ = socket.recv_fds(client, _LONGEST_REQUEST, 4)
        if not data:
            continue
        request = json.loads(data)
        env = {name: value for name, value in request["env"].items() if not PER_PROCESS.fullmatch(name)}
        key = (request["python"], request["preloading"], *sorted(env.items()))
        connection, process = preloaded.pop(key, (None, None))
        if process is None or process.poll() is not None:
            connection, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                process = _start(request["python"], request["preloading"], theirs, env)
        preloaded[key] = connection, process
        if len(preloaded) > MOST_PRELOADED:
            preloaded.pop(next(iter(preloaded)))[0].close()
        with contextlib.suppress(OSError):  # The stand-in reports that the process has ended.
            socket.send_fds(connection, [data], files)
        for file in files:
            os.close(file)


def _preload(name):
    """Import what the program would, in the same way."""
    if name == "engine":
        os.environ.setdefault("VLLM_ENABLE_V1_MULTIPROCESSING", "0")
        importlib.import_module("executor.engines.cpu_server")._import_server()
        del sys.modules["executor.engines.cpu_server"]
    elif name == "megatron":
        importlib.import_module("executor.trainer.mcore.megatron_cpu").install()
        sys.modules["torch"].overrides._pop_mode()  # The program installs it again.
    with lasting_imports(), _without_starting_cuda():
        for module in _LATER_IMPORTS[name]:
            importlib.import_module(module)
    if name == "gpu_engine":
        # vLLM would import itself again in a new process, to inspect a family that it has not cached.
        importlib.import_module("vllm.model_executor.models.registry")._run_in_subprocess = lambda call: (
            call()
        )


def _without_starting_cuda():
    """FlashInfer's import asks for the GPU's properties, after which no fork could use CUDA."""
    if "HOSTGPU_DIR" not in os.environ:
        return contextlib.nullcontext()
    properties = SimpleNamespace(name="NVIDIA H200", major=9, minor=0, multi_processor_count=132)
    return mock.patch("torch.cuda.get_device_properties", return_value=properties)


def _serve(connection, name):
    """Fork for each request. Return it in the program's process, and None once the broker has gone."""
    before = dict(os.environ)
    _preload(name)
    set_by_imports = {name: value for name, value in os.environ.items() if before.get(name) != value}
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        data, files, *_ = socket.recv_fds(connection, _LONGEST_REQUEST, 4)
        if not data:
            return None
        sys.stdout.flush()
        if not os.fork():
            connection.close()
            _keep(socket.socket(fileno=files[0]), files[1:])
            request = json.loads(data)
            return request | {"env": request["env"] | set_by_imports}
        for file in files:
            os.close(file)


def _keep(stand_in, files):
    """Fork the program and return in it. This process watches it, and exits."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    if not (program := os.fork()):
        stand_in.close()
        os.setsid()
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        for number, file in enumerate(files):
            os.dup2(file, number)
            os.close(file)
        return
    threading.Thread(target=_pass_signals, args=(stand_in, program), daemon=True).start()
    status = os.waitstatus_to_exitcode(os.waitpid(program, 0)[1])
    with contextlib.suppress(ChildProcessError):
        while True:
            for pid in descendants(os.getpid()):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            os.wait()
    with contextlib.suppress(OSError):
        stand_in.send(str(status).encode())
    os._exit(0)


def _pass_signals(stand_in, program):
    with contextlib.suppress(OSError):
        while said := stand_in.recv(1):
            os.kill(program, said[0])
    with contextlib.suppress(ProcessLookupError):
        os.kill(program, signal.SIGKILL)


def _become(request):
    """Run the request's module as `python -m` would."""
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.path[:1] = [request["cwd"], *filter(None, request["env"].get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = request["argv"]
    tempfile.tempdir = None
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.modules["numpy"].random.seed()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    if sys.argv[1] == "broker":
        use_less_cpu()  # The preloaded processes and their forks inherit its scheduling class.
        _broker(socket.socket(fileno=int(sys.argv[2])))
    elif given := _serve(socket.socket(fileno=int(sys.argv[2])), sys.argv[1]):
        _become(given)
