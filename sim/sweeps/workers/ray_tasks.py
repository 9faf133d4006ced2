"""Runs a sweep's simulations as Ray tasks, on a cluster with a shared file system.

Ray is an optional dependency, imported on demand. It retries a task whose worker died, which is safe for a
simulation.
"""

import importlib
import itertools
import os
import site
import sys
import tempfile
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any, Final

from libra.core.errors import RAY, UserError
from libra.core.findings import Finding
from libra.core.presenting import say
from sim.sweeps.config import SWEEP_FILE
from sim.sweeps.execute import CellResult, Output, run_cell
from sim.sweeps.grid import Cell
from sim.sweeps.identity import Inputs
from sim.sweeps.isolation import with_policies

_VARIABLES: Final = os.environ  # noqa: TID251 - Ray's daemons take their settings from here


class RayTasks:
    """A sweep backend that runs each simulation as a Ray task.

    An existing Ray connection is reused and left open. Raises `UserError` if Ray is not installed.

    Args:
        address: The address for `ray.init`.
        jobs: The maximum concurrent tasks, or 0 for one per cluster core.
    """

    def __init__(self, address: str, jobs: int, inputs: Inputs) -> None:
        try:
            self._ray: Any = importlib.import_module("ray")
        except ImportError as error:
            raise UserError(f"{error}; install it: pip install 'ray>=2.40'", place=RAY) from None
        self._address = address
        self._jobs = jobs
        self._inputs = inputs

    def map(self, output: Output, cells: Sequence[Cell]) -> Generator[CellResult, None, None]:
        """Run the simulations on Ray, and yield the results as they complete."""
        ray, cells = self._ray, with_policies(cells)
        with ExitStack() as stack:
            self._connect(stack)
            task = ray.remote(num_cpus=1)(run_task)
            unsent = ((task.remote(Path.cwd(), output, self._inputs, cell), cell) for cell in cells)
            running: dict[Any, Cell] = {}
            try:
                running.update(itertools.islice(unsent, self._jobs or None))
                while running:
                    (ended,), _ = ray.wait(list(running))
                    yield self._result(ended, running.pop(ended))
                    running.update(itertools.islice(unsent, 1))
            finally:
                for each in running:
                    ray.cancel(each)

    def _connect(self, stack: ExitStack) -> None:
        """Connect to Ray unless already connected, and register the cleanup on `stack`."""
        ray = self._ray
        if ray.is_initialized():
            if self._address != "auto":
                text = f"cells run on the open Ray connection, not on a new one to {self._address}"
                say([Finding.note("open_ray", text)])
            return
        from_shell = os.environ.get("RAY_ADDRESS")  # noqa: TID251 - It may be `local`.
        address = from_shell if from_shell and self._address == "auto" else self._address
        try:
            if address == "local":
                start_instance(ray, stack)
            else:
                stack.callback(ray.shutdown)
                ray.init(address, logging_level="error")
        except (OSError, ValueError, RuntimeError) as error:
            raise UserError(
                (
                    RAY,
                    f" {self._address}: {' '.join(str(error).split())}; check the cluster with `ray status`",
                )
            ) from None

    def _result(self, task: Any, cell: Cell) -> CellResult:
        try:
            return self._ray.get(task)
        except self._ray.exceptions.RayError as error:
            last_line = str(error).strip().rpartition("\n")[2]
            return CellResult(cell.name, f"{type(error).__name__}: {last_line}")


def run_task(working_directory: Path, output: Output, inputs: Inputs, cell: Cell) -> CellResult:
    """Run one sweep simulation in a Ray worker.

    Args:
        working_directory: The submitter's directory, to which the config's paths are relative.
    """
    if not (working_directory.is_dir() and (working_directory / output.directory / SWEEP_FILE).exists()):
        return CellResult(
            cell.name,
            f"a Ray worker does not see {output.directory} from {working_directory}; use a shared file system",
        )
    with chdir(working_directory):  # The worker may run the user's own tasks afterwards.
        try:
            inputs.check_unchanged([cell])
        except UserError as error:
            return CellResult(cell.name, str(error))
        return run_cell(output, cell)


def start_instance(ray: Any, stack: ExitStack) -> None:
    """Start a local Ray instance and connect to it.

    Closing `stack` shuts it down, and leaves this process's settings as they were.
    """
    # Even with usage statistics off, Ray queries cloud metadata services unless its home has this file.
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="libra-ray-"))
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    # The daemons must have the same authentication token as the workers, which keep the real home.
    if tokens := sys.modules.get("ray._private.authentication.authentication_token_setup"):
        tokens.ensure_token_if_auth_enabled()
    Path(home, ".ray").symlink_to(Path.home() / ".ray")
    # Ray read RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER into this constant when this process imported it.
    if constants := sys.modules.get("ray._private.ray_constants"):
        stack.callback(setattr, constants, "ENABLE_RAY_CLUSTER", constants.ENABLE_RAY_CLUSTER)
        vars(constants)["ENABLE_RAY_CLUSTER"] = False
    stack.callback(ray.shutdown)
    of_workers = {"HOME": str(Path.home())}
    of_daemons = {
        "HOME": home,
        "PYTHONUSERBASE": site.getuserbase(),  # Ray may be installed under the real home.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # On Linux too, this makes 127.0.0.1 the node's address.
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    before = {name: _VARIABLES.get(name) for name in of_daemons}
    try:
        _set_variables(of_daemons)
        ray.init(
            "local",
            logging_level="error",
            include_dashboard=False,
            resources={"TPU": 0},  # Ray would query the metadata service about any TPU it detects.
            runtime_env={"env_vars": of_workers},
            _node_ip_address="127.0.0.1",
        )
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            _VARIABLES.pop(name, None)
        else:
            _VARIABLES[name] = value
