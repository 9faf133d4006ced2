"""Sends metrics to TensorBoard and Weights & Biases, importing each library only if enabled.

Every attempt starts with empty dashboards, which `RunLog` fills with the history up to the checkpoint. Steps
lost by a killed attempt therefore never appear. A dashboard's failure is a warning, and never ends or delays a step.
"""

import asyncio
import importlib
import importlib.util
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any, Final, Protocol

from executor.system.error_text import first_line
from executor.system.importing import without_module
from libra.config.executor.block import LoggingConfig, WandbConfig
from libra.core.errors import UserError

_UPLOAD_S: Final = 30.0
_OPEN_S: Final = 25.0
"""The wait for W&B's server. It is below `_UPLOAD_S`, so that even a short run is written offline."""

_Say = Callable[[str], None]


class Dashboard(Protocol):
    """The interface of a metrics logger, such as TensorBoard or W&B."""

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        """Add the metrics of one step."""
        ...


class TensorBoard:
    """A TensorBoard logger that flushes every step. `SummaryWriter` buffers, losing steps if killed.

    After an error it writes no more, because readers stop at a half-written record.
    """

    def __init__(self, folder: Path, say: _Say) -> None:
        self._say = say
        self._file: Any = None
        with self._closing_on_error():
            with without_module("torch"):
                self._event = importlib.import_module("tensorboardX.proto.event_pb2").Event
            folder.mkdir(exist_ok=True)
            for old in folder.glob("events.out.tfevents.*.libra"):
                old.unlink()
            path = folder.absolute() / f"events.out.tfevents.{time.time():.6f}.libra"
            self._file = importlib.import_module("tensorboardX").RecordWriter(str(path))
        self._write(file_version="brain.Event:2")

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        """Write one train step's metrics to the TensorBoard event file."""
        self._write(step=step, summary={"value": [{"tag": k, "simple_value": v} for k, v in metrics.items()]})

    def close(self) -> None:
        """Close the TensorBoard event file."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):  # Only what a failed write left is still unflushed.
                file.close()

    def _write(self, **fields: Any) -> None:
        if self._file is not None:
            with self._closing_on_error():
                self._file.write(self._event(wall_time=time.time(), **fields).SerializeToString())
                self._file.flush()

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._say(_gap("TensorBoard", error))
            self.close()


class Wandb:
    """A logger with one W&B run per attempt, grouped by run name.

    W&B's calls can wait for its server, so a thread makes them, and `log` only queues the metrics. If no
    online run can be opened, the run is written offline.
    """

    def __init__(self, config: WandbConfig, root: Path, experiment: Mapping[str, Any], say: _Say) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        # W&B's exit hook waits for these, and the job keeps its GPUs meanwhile. By default it waits forever.
        os.environ.setdefault("WANDB_INIT_TIMEOUT", f"{_OPEN_S:g}")
        os.environ.setdefault("WANDB_FINISH_TIMEOUT", f"{_UPLOAD_S + 1:g}")
        self._config, self._root, self._experiment, self._say = config, root, dict(experiment), say
        self._rows: SimpleQueue[dict[str, float] | None] = SimpleQueue()
        self._has_warned = False
        self._thread = Thread(target=self._send, name="wandb", daemon=True)
        self._thread.start()

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        """Queue the metrics of one step."""
        if self._thread.is_alive():
            self._rows.put({"step": step, **metrics})

    def close(self) -> None:
        """Finish the W&B run, and block until it is uploaded, for at most `_UPLOAD_S`."""
        self._rows.put(None)
        self._thread.join(_UPLOAD_S)
        if self._thread.is_alive():
            self._ask_to_sync(f"did not finish within {_UPLOAD_S:g} s")

    def _send(self) -> None:
        try:
            run = self._open()
            while (row := self._rows.get()) is not None:
                try:
                    run.log(row)
                except Exception as error:  # A later row may get through.
                    self._warn(error)
            run.finish()
        except (Exception, SystemExit) as error:
            self._warn(error)

    def _open(self) -> Any:
        wandb = importlib.import_module("wandb")
        try:
            run = self._init(wandb, self._config.mode)
        except Exception as error:
            run = self._init(wandb, "offline")
            self._ask_to_sync(f"is written offline ({first_line(error)})")
        # An evaluation can end after the next train step, and W&B's own step must never decrease.
        run.define_metric("*", step_metric="step")
        return run

    def _init(self, wandb: Any, mode: str | None) -> Any:
        name = self._config.name or self._root.resolve().name
        # The driver's system stats say little about the run, and W&B must not disturb the status line.
        settings = wandb.Settings(
            console="off", quiet=True, x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True
        )
        return wandb.init(
            project=self._config.project,
            entity=self._config.entity or None,
            name=name,
            group=name,
            mode=mode,
            dir=str(self._root),
            config=self._experiment,
            settings=settings,
            reinit="create_new",  # A fleet has several runs in one process.
        )

    def _ask_to_sync(self, why: str) -> None:
        self._say(f"warning: W&B {why}; upload {self._root / 'wandb'} with `wandb sync`")

    def _warn(self, error: BaseException) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._say(_gap("W&B", error))


def _gap(dashboard: str, error: BaseException) -> str:
    return f"warning: {dashboard} misses metrics ({first_line(error)}); steps.jsonl has them all"


def check_dashboards(config: LoggingConfig) -> None:
    """Raise UserError if an enabled dashboard's library is missing."""
    wanted = (("tensorboard", "tensorboardX", config.tensorboard), ("wandb", "wandb", config.wandb.project))
    for key, package, is_on in wanted:
        # A log folder named `wandb` in the current directory is found too, but has no origin.
        if is_on and not getattr(importlib.util.find_spec(package), "origin", None):
            raise UserError(
                f"{package} is not installed; pip install {package}", key=f"executor.logging.{key}"
            )


@asynccontextmanager
async def open_dashboards(
    config: LoggingConfig, root: Path, experiment: Mapping[str, Any], say: _Say
) -> AsyncIterator[list[Dashboard]]:
    """Open the enabled dashboards in the run folder `root`, and close them on exit."""
    dashboards: list[Dashboard] = []
    async with AsyncExitStack() as stack:
        if config.tensorboard:
            dashboards.append(board := TensorBoard(root / "tensorboard", say))
            stack.callback(board.close)
        if config.wandb.project:
            dashboards.append(run := Wandb(config.wandb, root, experiment, say))
            stack.push_async_callback(asyncio.to_thread, run.close)
        yield dashboards
