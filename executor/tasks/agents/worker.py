"""A fork server that imports the user's agent once and forks for each trajectory.

    server -> keeper -> agent

Each agent runs on the main thread of its own process, so its threads exit with it. Its parent, the keeper,
adopts and kills every process that the agent started, then reports the result.

Each result is one short write to the driver's connection, so results never interleave. This file requires
Linux, uses only the standard library and is run by path.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import inspect
import json
import math
import os
import pickle
import runpy
import select
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, NoReturn, SupportsFloat

GRACE_S = 2.0
"""The time between SIGTERM and SIGKILL, in which an agent can clean up."""
_WATCHED = {signal.SIGTERM, signal.SIGCHLD}
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_MAX_ERROR_CHARACTERS = 300  # Keeps a result short enough for one atomic write.
_MAX_UNPARSED_CHARACTERS = 200
"""The length limit on unparsable JSON text in a result, which must fit in one atomic write."""
_TAIL_BYTES = 65_536


def reward_in(value: Any) -> float | str:
    """Extract the reward from an agent's return value, or return an error message."""
    found = value.get("reward") if isinstance(value, Mapping) else value
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if isinstance(found, SupportsFloat) and math.isfinite(reward := float(found)):
            return reward
    return f"returned {value!r:.80}, not a finite number or a dict with one as reward"


def _describe_error(error: BaseException) -> str:
    traceback.print_exception(error)
    frames = [each for each in traceback.extract_tb(error.__traceback__)[1:] if each.filename[:1] != "<"]
    frames = [each for each in frames if "-packages" not in each.filename and each.filename != __file__]
    frames = [each for each in frames if not each.filename.startswith(os.path.dirname(os.__file__))]
    text = str(error).strip().partition("\n")[0][:200]
    return f"{type(error).__name__}: {text}" + "".join(f" (at {f.filename}:{f.lineno})" for f in frames[-1:])


def _load(source: str, attribute: str) -> Callable[..., Any] | str:
    """Import and return the agent function, or return an error message."""
    runpy.run_path(str(Path(__file__).parents[3] / "libra/usercode/submitted.py"))["redirect_imports"]()
    loader = runpy.run_path(str(Path(__file__).parents[3] / "libra/usercode/loading.py"))
    try:
        module = loader["load_module"](source, shadows=True)
    except BaseException as error:
        return f"importing it failed with {_describe_error(error)}"
    function = getattr(module, attribute, None)
    return function if callable(function) else f"it has no function {attribute!r}"


def _exit(status: int) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    os._exit(status)


def _unwind(number: int, _: Any) -> NoReturn:
    sys.exit(128 + number)


class _Server:
    def __init__(self) -> None:
        self._frames = runpy.run_path(str(Path(__file__).parents[1] / "workers/frames.py"))
        self._driver: socket.socket = self._frames["connect"]()
        os.dup2(2, 1)
        self._keepers: dict[int, int] = {}
        self._prctl = ctypes.CDLL(None).prctl
        self._descendants = runpy.run_path(str(Path(__file__).parents[2] / "system/launchers/guard.py"))[
            "descendants"
        ]
        self._faults = runpy.run_path(str(Path(__file__).parents[1] / "environments/faults.py"))
        self._defaults = runpy.run_path(str(Path(__file__).parents[1] / "workers/python_defaults.py"))
        self._defaults["apply"]()
        self._loop_of_import: Any = None
        self._function: Any = None
        self._settings: dict[str, Any] = {}

    def serve(self) -> None:
        """Handle the driver's requests until it closes the connection."""
        while True:
            if select.select([self._driver], [], [], 0.5)[0]:
                number, body = self._frames["receive_frame"](self._driver)
                self._handle_request(number, pickle.loads(body))
            for number, pid in list(self._keepers.items()) if self._has_ended_child() else ():
                if (ended := os.waitpid(pid, os.WNOHANG))[0]:
                    del self._keepers[number]
                    if ended[1]:
                        self._report(number, {"error": "its parent process was killed"})

    def _has_ended_child(self) -> bool:
        return bool(self._keepers and os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT))

    def _handle_request(self, number: int, request: dict[str, Any] | None) -> None:
        if request is None:
            if number in self._keepers:
                os.kill(self._keepers[number], signal.SIGTERM)
        elif "settings" in request:
            self._report(number, {"error": self._prepare(json.loads(request["settings"]))})
        else:
            try:
                self._keepers[number] = self._fork(self._supervise_agent, number, request, os.getpid())
            except OSError as error:
                self._report(number, {"error": f"it could not be started: {error}"})

    def _prepare(self, settings: dict[str, Any]) -> str:
        self._settings = settings
        for name in settings["hidden_variables"]:
            os.environ.pop(name, None)
        os.environ.update(settings["variables"])
        folders = [*(settings["path"] or sys.path), *settings["last_folders"], settings["folder"]]
        sys.path[:] = map(os.path.abspath, folders)
        os.chdir(settings["folder"])
        if settings["command"]:
            return ""
        if isinstance(function := _load(settings["source"], settings["attribute"]), str):
            return function
        signatures = runpy.run_path(str(Path(__file__).parents[3] / "libra/core/signatures.py"))
        try:
            signatures["plain_signature"](function).bind({}, "", "", **settings["kwargs"])
        except TypeError as error:
            return f"it must take (row, base_url, api_key) and the keys of function_kwargs: {error}"
        self._function, self._loop_of_import = function, self._defaults["held_loop"]()
        gc.freeze()  # Otherwise garbage collection would copy every page into every child.
        return ""

    def _report(self, number: int, outcome: Mapping[str, Any]) -> None:
        error = outcome.get("error", "")[:_MAX_ERROR_CHARACTERS]
        report = {
            key: value.encode(errors="replace").decode() if isinstance(value, str) else value
            for key, value in {**outcome, "error": error}.items()
        }
        with contextlib.suppress(ConnectionError):
            self._driver.sendall(self._frames["reply_frame"](number, report))

    def _fork(self, work: Callable[..., None], *arguments: Any) -> int:
        """Run `work` in a forked child and return its pid.

        The child starts with SIGTERM and SIGCHLD blocked, so that it misses neither.
        """
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _WATCHED)
        try:
            if pid := os.fork():
                return pid
            try:
                work(*arguments)
            except BaseException:
                traceback.print_exc()
                _exit(1)
            _exit(0)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def _supervise_agent(self, number: int, request: dict[str, Any], server: int) -> None:
        """Run one agent, kill every process that it started, and report the result."""
        self._prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        self._prctl(_PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)
        if os.getppid() != server:
            return
        with tempfile.TemporaryFile() as output:
            agent = self._fork(self._run, request, output)
            status = self._wait_for(agent)
            self._kill_descendants()
            output.seek(max(0, output.seek(0, os.SEEK_END) - _TAIL_BYTES))
            self._report(number, self._outcome(status, output.read()))

    def _outcome(self, status: int | None, output: bytes) -> dict[str, Any]:
        if self._function is None:
            os.write(2, output)
        if status != 0:
            how = (
                "was stopped"
                if status is None
                else f"ended with status {status if status > 0 else 128 - status}"
            )
            # A shell exits with 128 or more for a signal, and with 126 or 127 if it cannot run the program.
            is_own = status is not None and 0 < status < 126
            return {"error": f"its process {how}"} | ({"kind": self._faults["UNKNOWN"]} if is_own else {})
        try:
            last = json.loads(output.strip().rpartition(b"\n")[2])
        except (ValueError, RecursionError):
            return {}
        if self._function is not None:
            return last
        if not (isinstance(last, dict) and "reward" in last):
            return {}
        return self._reward_result(last)

    def _reward_result(self, value: Any) -> dict[str, Any]:
        if isinstance(reward := reward_in(value), str):
            return {"error": reward, "kind": self._faults["UNKNOWN"]}
        return {"reward": reward}

    def _wait_for(self, agent: int) -> int | None:
        """Wait for the agent and return its exit status, or None if SIGTERM arrives first."""
        while signal.sigwait(_WATCHED) == signal.SIGCHLD:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == agent:
                    return os.waitstatus_to_exitcode(ended[1])
        return None

    def _kill_descendants(self) -> None:
        """Stop and reap all descendant processes, with SIGTERM and then SIGKILL.

        Scanning /proc is slow with thousands of agents, so it only happens while a child remains.
        """
        signal_number, due_s = signal.SIGTERM, 0.0
        with contextlib.suppress(ChildProcessError):
            while True:
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
                if time.monotonic() >= due_s:
                    for pid in self._descendants(os.getpid()):
                        with contextlib.suppress(ProcessLookupError, PermissionError):
                            os.kill(pid, signal_number)
                    due_s = time.monotonic() + (GRACE_S if signal_number == signal.SIGTERM else 0.1)
                    signal_number = signal.SIGKILL
                signal.sigtimedwait({signal.SIGCHLD}, 0.1)

    def _run(self, request: dict[str, Any], output: IO[bytes]) -> None:
        """Run the agent in this process, writing a function's result or a command's stdout to `output`."""
        self._driver.close()
        os.setpgid(0, 0)
        self._prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        signal.signal(signal.SIGTERM, _unwind)
        self._defaults["let_sigterm_end_forks"](lambda handler: handler is _unwind)
        signal.pthread_sigmask(signal.SIG_SETMASK, set())
        os.environ.update(dict.fromkeys(self._settings["key_variables"], request["key"]))
        row = pickle.loads(request["row"])
        if self._function is None:
            with tempfile.TemporaryFile() as given:
                given.write(json.dumps(row, ensure_ascii=False, default=str).encode(errors="replace") + b"\n")
                given.seek(0)
                os.dup2(given.fileno(), 0)
            os.dup2(output.fileno(), 1)
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            os.execv("/bin/sh", ["sh", "-c", self._settings["command"]])
        atexit._clear()  # Exit handlers registered during the import belong to the server.
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            numpy_random.seed()  # Unlike Python's `random`, NumPy is not reseeded after a fork.
        if self._loop_of_import is not None:
            self._defaults["adopt_loop"](self._loop_of_import)
        os.write(output.fileno(), json.dumps(self._call(row, request["key"])).encode())
        atexit._run_exitfuncs()

    def _call(self, row: Any, key: str) -> dict[str, Any]:
        try:
            value = self._function(row, self._settings["base_url"], key, **self._settings["kwargs"])
            if inspect.isawaitable(value):
                asyncio = importlib.import_module("asyncio")
                with asyncio.Runner(loop_factory=self._defaults["main_loop"]) as runner:
                    value = runner.run(_awaited(value))
        except SystemExit as error:
            failure = {"error": f"it called sys.exit({error.code!r})", "kind": self._faults["kind_of"](error)}
            return failure if error.code else {}
        except BaseException as error:
            unparsed = self._faults["unparsed_text"](error).strip()[:_MAX_UNPARSED_CHARACTERS]
            kind = self._faults["kind_in_agent"](error)
            return {"error": _describe_error(error), "kind": kind, "unparsed": unparsed}
        return {} if value is None else self._reward_result(value)


async def _awaited(value: Any) -> Any:
    return await value


if __name__ == "__main__":
    with contextlib.suppress(ConnectionError, EOFError):
        _Server().serve()
