"""The driver's side of the trainer: one method a command, over HTTP.

Guarantees: a refusal arrives as UserError in one line; a trainer that died as TrainerLost, with its last words
where the caller watches its processes (`TrainerProcesses.died`). No method retries: a step must not run twice.
"""

import asyncio
import io
import json
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Literal, Self, TypeVar

import aiohttp
import numpy as np
from numpy.typing import NDArray

from executor.system import access
from executor.system.clock import unless_silent
from executor.system.launchers._connector import PatientConnector
from executor.trainer.batch import Sample, StepResult, TrainBatch, unpack_arrays
from libra.core.errors import UserError

__all__ = ["StepResult", "TrainerClient", "TrainerLost"]

_POLL_S = 0.25
_BEAT_S = 2.0
_DEATH_WAIT_S = 5.0
_T = TypeVar("_T")


class TrainerLost(UserError):
    """A rank has died, or the trainer no longer answers: what it had not saved is gone."""


class _CommandFailed(UserError):
    """Rank 0 met an exception, which may be no more than the echo of another rank's end."""


class TrainerClient:
    """Speaks to rank 0 at `base_url`; use it as an async context manager, or call `close`.

    died: `TrainerProcesses.died`; with it, waiting ends when the trainer does. silence_s: see `watch`.
    """

    def __init__(
        self,
        base_url: str,
        died: Callable[[], Awaitable[str]] | None = None,
        silence_s: float = 60.0,
        secret: str = "",
    ) -> None:
        self._url = base_url
        self._secret = secret
        self._silence_s = silence_s
        self._died = died
        self._session: aiohttp.ClientSession | None = None
        self.notes: tuple[str, ...] = ()
        """What runs otherwise than configured, one line each, for the manifest; known once ready."""
        self.logs = "its logs"
        """Where errors send the user."""
        self.command_limit_s = math.inf
        """Rank 0 answers heartbeats from a thread of its own, also while its GPU hangs. This limit finds that."""
        self._stuck = ""
        self.gpu_gib: tuple[float, float] | None = None
        """Free and total memory of the fullest GPU after the trainer's warm-up step; None on CPUs."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Let go of connections; the trainer goes on."""
        self._stuck = ""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def wait_ready(self, timeout_s: float = 300.0) -> int:
        """Wait until the weights are loaded; their version. Raises UserError when it dies or takes longer."""
        try:
            return await asyncio.wait_for(self._unless_dead(self._healthy()), timeout_s)
        except TimeoutError:
            raise UserError(
                f"not ready after {timeout_s:g} s; see {self.logs}, or allow it more", key="trainer"
            ) from None

    async def watch(self) -> None:
        """Never returns; raises TrainerLost when a rank dies, or rank 0 is silent for `silence_s` seconds."""
        try:
            while True:
                await unless_silent(self._unless_dead(self._healthy()), self._silence_s)
                await self._unless_dead(asyncio.sleep(_BEAT_S))
        except TimeoutError:
            raise TrainerLost(
                f"no heartbeat for {self._silence_s:g} s; see {self.logs}", key="trainer"
            ) from None

    async def _healthy(self) -> int:
        while True:
            if self._stuck:
                raise TrainerLost(self._stuck)
            try:
                health = json.loads(await self._send("health", {}))
            except aiohttp.ClientConnectionError:
                await asyncio.sleep(_POLL_S)
                continue
            self.notes = tuple(health["notes"])
            self.gpu_gib = health.get("gpu_gib")
            return int(health["version"])

    async def step(self, batch: TrainBatch, version: int) -> StepResult:
        """Train on `batch`, which makes `version` (the one before plus 1)."""
        body = await asyncio.to_thread(batch.to_bytes)  # with routed experts it takes seconds
        return StepResult(**json.loads(await self._call("step", {"version": version}, body)))

    async def accumulate(self, piece: TrainBatch, version: int, dp_ranks: Sequence[int] = ()) -> None:
        """Compute the gradients of whole groups ahead of the step to `version`; an empty piece discards them all.

        dp_ranks: the data-parallel ranks that compute; empty for all.
        """
        body = await asyncio.to_thread(piece.to_bytes)
        await self._call("accumulate", {"version": version, "dp_ranks": list(dp_ranks)}, body)

    async def publish(
        self,
        version: int,
        mode: Literal["disk", "direct", "final", "final_float32"],
        folder: str | Path | None = None,
    ) -> None:
        """Make the current weights, which must be `version`, loadable.

        disk: as a Hugging Face folder `weights_folder(folder, version)`. direct: kept for `push`.
        final: as disk, but with LoRA the whole merged model, and the adapter in `adapter/`.
        final_float32: the same, merged in float32.
        """
        path = str(weights_folder(folder, version)) if folder is not None else ""
        if mode != "direct" and not path:
            raise ValueError(f"mode {mode} needs a folder")
        await self._call("publish", {"version": version, "mode": mode, "folder": path})

    async def share(self, version: int, engine_bytes: int) -> dict[str, Any]:
        """Place the current weights, which must be `version`, in shared memory. See `Snapshot.share`."""
        return json.loads(await self._call("share", {"version": version, "engine_bytes": engine_bytes}))

    async def unshare(self, ranks: Sequence[int]) -> None:
        """Returns when these ranks have freed what they shared."""
        await self._call("unshare", {"ranks": list(ranks)})

    async def open_handover(self, version: int, ranks: Sequence[int], bucket_bytes: int) -> dict[str, Any]:
        """Make these ranks offer a buffer to colocated engines, for the current weights, which must be `version`.

        Returns `weights` as `weight_info` does, and `handles` by rank. `hand_over` must follow.
        """
        arguments = {"version": int(version), "ranks": list(ranks), "bucket_bytes": bucket_bytes}
        return json.loads(await self._call("open_handover", arguments))

    async def hand_over(self, ranks: Sequence[int], timeout_s: float) -> list[str]:
        """Stream the weights to these ranks' engines, and free the buffers. Returns each rank's error, or ""."""
        answer = await self._call("hand_over", {"ranks": list(ranks), "timeout_s": timeout_s})
        return json.loads(answer)["errors"]

    async def init_direct(
        self,
        replica_id: int,
        host: str,
        port: int,
        world_size: int,
        backend: str = "gloo",
        timeout_s: float = 120.0,
        bucket_bytes: int = 0,
        splits: bool = False,
    ) -> None:
        """Open a transfer group as its rank 0, on `host`:`port`; returns when all engines have joined.

        replica_id: of one engine, to name the group. world_size: 1 + all workers, whose ranks start at 1.
        backend: gloo or nccl. timeout_s: for joining, and later for one transfer. bucket_bytes, splits: see
        `executor.engines.weights.Packing`.
        Raises UserError where that time passes, or where the port is taken.
        """
        arguments = {"replica_id": int(replica_id), "host": host, "port": port, "world_size": world_size}
        packing = {"bucket_bytes": bucket_bytes, "splits": splits}
        await self._call("init_direct", {**arguments, "backend": backend, "timeout_s": timeout_s, **packing})

    async def abort_direct(self, port: int) -> None:
        """Abort what the transfer group on `port` is doing, and free it. This does not wait for other commands."""
        await self._call("abort_direct", {"port": port})

    async def push(self, replica_id: int, version: int) -> int:
        """Broadcast a published version to one group between steps, in the order of `weight_info`; bytes sent."""
        sent = json.loads(await self._call("push", {"replica_id": int(replica_id), "version": int(version)}))
        return int(sent["bytes"])

    async def weight_info(self) -> list[tuple[str, str, list[int]]]:
        """Name, dtype (`float32`) and shape of each tensor that `push` sends."""
        return [tuple(row) for row in json.loads(await self._call("weight_info", {}))["weights"]]

    async def save(self, folder: str | Path) -> None:
        """Write a checkpoint (weights and optimizer) into `folder`, whole or not at all."""
        await self._call("save", {"folder": str(Path(folder).resolve())})

    async def begin_save(self, folder: str | Path) -> None:
        """As `save`, but returns once the state is taken; it is written while training goes on."""
        await self._call("begin_save", {"folder": str(Path(folder).resolve())})

    async def finish_save(self) -> None:
        """Wait until the checkpoint of `begin_save` is complete."""
        await self._call("finish_save", {})

    async def logprobs(self, samples: Sequence[Sample], trial_adapter: str = "") -> list[NDArray[np.float32]]:
        """Log-prob of each token of each sample under the current weights; 0 for the first of each.

        trial_adapter: score with a random adapter instead, and write that into this folder.
        """
        body = TrainBatch(tuple(samples)).to_bytes()
        return unpack_arrays(await self._call("logprobs", {"trial_adapter": trial_adapter}, body))

    async def score_written(self, folder: Path, samples: Sequence[Sample]) -> dict[str, Any]:
        """Return what `executor.trainer._common.reload.score_written` does, and the `trainer`'s own log-probs."""
        body = TrainBatch(tuple(samples)).to_bytes()
        return json.loads(await self._call("score_written", {"folder": str(folder)}, body))

    async def ask(self, name: str, **arguments: Any) -> dict[str, Any]:
        """A command of the hybrid pool (`executor.sharing.lending`), whose arguments and answer are JSON."""
        return json.loads(await self._call(name, arguments))

    async def empty_cache(self) -> None:
        """Make colocated ranks empty torch's cache, after any step in flight, so that an engine can start."""
        await self._call("empty_cache", {})

    async def stop(self) -> None:
        """Let all ranks end; returns when they have been told."""
        await self._call("stop", {})

    async def _call(self, name: str, arguments: dict[str, Any], body: bytes = b"") -> bytes:
        try:
            return await unless_silent(
                self._unless_dead(self._send(name, arguments, body)), self.command_limit_s
            )
        except aiohttp.ClientError as error:
            raise UserError(
                f"{name}: no connection to {self._url} ({error}); see {self.logs}", key="trainer"
            ) from error
        except TimeoutError:
            self._stuck = (
                f"trainer: {name} took more than executor.trainer_timeout_s, {self.command_limit_s:g} s; "
                f"see {self.logs}"
            )
            raise TrainerLost(self._stuck) from None

    async def _send(self, name: str, arguments: dict[str, Any], body: bytes = b"") -> bytes:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=PatientConnector(self._silence_s),
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=10.0),
            )
        headers = {"X-Arguments": json.dumps(arguments), **access.headers(self._secret)}
        async with self._session.post(
            f"{self._url}/{name}", data=io.BytesIO(body), headers=headers
        ) as response:
            data = await response.read()
        if response.status != 200:
            message = json.loads(data)["error"]
            if response.status in (400, 401):
                raise UserError(message)
            raise _CommandFailed(f"trainer: {name} failed: {message}; see {self.logs}")
        return data

    async def _unless_dead(self, work: Coroutine[Any, Any, _T]) -> _T:
        """The result of `work`, or UserError when the trainer dies first."""
        if self._died is None:
            return await work
        task, death = asyncio.ensure_future(work), asyncio.ensure_future(self._died())
        try:
            await asyncio.wait({task, death}, return_when=asyncio.FIRST_COMPLETED)
            if _broke(task):  # a connection breaks a moment before its process is seen to have ended
                await asyncio.wait({death}, timeout=_DEATH_WAIT_S)
            if death.done() and (_broke(task) or not task.done()):
                raise TrainerLost(death.result())
            return task.result()
        finally:
            for each in (task, death):
                each.cancel()
            await asyncio.gather(task, death, return_exceptions=True)


def weights_folder(folder: str | Path, version: int) -> Path:
    """Where `publish` with mode disk writes `version`."""
    return Path(folder).resolve() / f"v{version:06d}"


def _broke(task: asyncio.Future[Any]) -> bool:
    """Whether the request ended because the connection did, or as it would when a rank does."""
    return task.done() and isinstance(task.exception(), aiohttp.ClientError | _CommandFailed)
