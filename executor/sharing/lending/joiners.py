"""The lifecycle of joiners, the temporary trainer replicas on lent rollout GPUs.

| State (`libra.planner.elastic.loan`) | The joiner | The core trainer |
|---|---|---|
| `requested` | Starts processes, or reuses idle ones | Trains |
| `fetching_state` | Fetches weights, runs a zero-gradient pass | Copies its weights, keeps training |
| `zero_sync`, `activating` | Sends the zeros, gets newer weights, joins a barrier | Pauses |
| `returning` | Leaves and frees its GPUs | Pauses for one message |

Joiners requested together activate together or not at all. A failed joiner is killed before its GPUs are
reused. Only one that left cleanly is kept for the next loan.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from executor.backend.trainer import BetweenSteps, ResizeFailed
from executor.system.clock import together
from executor.system.launchers.base import Launcher
from executor.trainer.client import TrainerClient, TrainerLost
from executor.trainer.processes import TrainerProcesses
from executor.trainer.spec import running_layout
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import UserError
from libra.core.ids import FailureKind, NodeId, ReplicaId
from libra.planner.elastic.loan import LoanState


class Slot(NamedTuple):
    """One GPU of a rollout replica that is lent to the trainer.

    Attributes:
        part: The GPU's position within the replica.
        gpus: Its index on the node; empty on a CPU.
    """

    node_id: NodeId
    replica_id: ReplicaId
    part: int
    gpus: tuple[int, ...]


class Worker(Protocol):
    """The interface to a temporary trainer replica. Failures, including a dead rank, raise UserError."""

    async def wait_ready(self, timeout_s: float) -> object:
        """Wait until the replica is ready to fetch weights."""
        ...

    async def fetch(self, host: str, port: int, member: int, timeout_s: float) -> int:
        """Load the core trainer's weights on all ranks, zero the gradients, and return the weight version.

        `member` is the id that the core trainer knows this replica by.
        """
        ...

    async def watch(self) -> None:
        """Monitor the replica forever, raising if a rank dies or the heartbeat stops."""
        ...

    async def rest(self) -> None:
        """Wait until the temporary replica has stopped training and freed its GPU memory."""
        ...

    async def kill(self) -> None:
        """Kill the replica's processes and wait for them to exit. Call this only once."""
        ...


class LaunchedWorker(TrainerClient):
    """A client for a temporary trainer replica that runs as real processes."""

    def __init__(self, processes: TrainerProcesses, silence_s: float, secret: str) -> None:
        super().__init__(processes.base_url, processes.died, silence_s, secret)
        self.processes = processes
        self.logs = f"{processes.ranks[0].log_path.parent}/trainer_rank*.log"

    async def fetch(self, host: str, port: int, member: int, timeout_s: float) -> int:
        """Load the core trainer's weights, and return their version."""
        address = {"host": host, "port": port, "member": member}
        return int((await self.ask("fetch", address=address, timeout_s=timeout_s))["version"])

    async def rest(self) -> None:
        """Wait until the temporary replica has stopped training and freed its GPU memory."""
        await self.ask("rest")

    async def kill(self) -> None:
        """Kill the replica's processes immediately, since they have no state to save."""
        try:
            await self.processes.stop(0.0)
        finally:
            await self.close()


@dataclass(frozen=True)
class WorkerLauncher:
    """A launcher of temporary trainer replicas on lent GPUs.

    Attributes:
        logs: The run's log folder, with a subfolder per replica.
        silence_s: The time without a heartbeat after which a replica counts as dead.
        collective_timeout_s: The timeout of the ranks' collective operations. `Joiners` also sets a deadline
            for each command.
    """

    launcher: Launcher
    model_path: Path
    logs: Path
    python: str
    silence_s: float
    secret: str
    collective_timeout_s: float = 1800.0

    async def __call__(self, core: TrainerConfig, slots: Sequence[Slot]) -> LaunchedWorker:
        """Start a trainer rank on each GPU slot, without waiting for it to be ready.

        `slots` must be ordered by node. Raises UserError on failure.
        """
        layout = running_layout(core)
        counts = Counter(slot.node_id for slot in slots)
        nodes = {node_id: self.launcher.node(node_id) for node_id in counts}
        processes = await TrainerProcesses.start(
            replace(core, train_dp_size=layout.copy_gpus // layout.model_gpus),
            self.model_path,
            self.logs / f"joiner_{slots[0].replica_id}_{slots[0].part}",
            {node: counts[node_id] for node_id, node in nodes.items()},
            on_gpus=bool(slots[0].gpus),
            python=self.python,
            timeout_s=self.collective_timeout_s,
            secret=self.secret,
            gpus={
                node: tuple(gpu for slot in slots if slot.node_id == node_id for gpu in slot.gpus)
                for node_id, node in nodes.items()
            },
            joiner=True,
        )
        return LaunchedWorker(processes, self.silence_s, self.secret)


Slots: TypeAlias = tuple[Slot, ...]
_POLL_S: Final = 1.0


@dataclass(eq=False)
class _Joiner:
    """The driver's state for one temporary trainer replica.

    Attributes:
        number: Its id in the core trainer during this loan.
        watch: The task that monitors it while active.
        end: The task that kills it, once started.
    """

    slots: Slots
    worker: Worker
    number: int = 0
    watch: asyncio.Task[None] | None = None
    end: asyncio.Task[None] | None = None


@dataclass(frozen=True)
class JoinerHooks:
    """Callbacks for managing temporary trainer replicas.

    Attributes:
        start: Launches a replica on the given GPU slots.
        lost: Receives a failed active replica's slots and the reason.
        spawn: Runs a background task (`ExecutorDriver.spawn`).
    """

    start: Callable[[Slots], Awaitable[Worker]]
    lost: Callable[[Slots, str], None]
    spawn: Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"]


class Joiners:
    """Starts, monitors and stops temporary trainer replicas on lent rollout GPUs.

    Args:
        timeout_s: The limit for start-up plus weight fetch, excluding the wait for a train step.
        silence_s: The limit for any other reply.
    """

    def __init__(
        self, core: TrainerClient, hooks: JoinerHooks, *, timeout_s: float, silence_s: float
    ) -> None:
        self._core, self._hooks = core, hooks
        self._timeout_s, self._silence_s = timeout_s, silence_s
        self._all: list[_Joiner] = []  # Every joiner that may have a process.
        self._idle: list[_Joiner] = []
        self._active: list[_Joiner] = []  # Includes lost joiners, until they leave.
        self._number = 0

    @property
    def active(self) -> list[Slots]:
        """The GPUs of each temporary replica that has joined the trainer and not left, even if it failed."""
        return [joiner.slots for joiner in self._active]

    async def join(self, groups: Sequence[Slots], between_steps: BetweenSteps) -> float:
        """Start a temporary trainer replica on each group of GPUs, and add the replicas to training.

        Return the timestamp at which training paused to admit them.

        Raises:
            ResizeFailed: If joining fails. All the new replicas are killed first.
        """
        loop, state = asyncio.get_running_loop(), LoanState.REQUESTED
        joining: list[_Joiner] = []
        numbers: list[int] = []
        try:
            deadline_s = loop.time() + self._timeout_s
            async with asyncio.timeout_at(deadline_s):
                await self._gather_workers(groups, joining)
                await together(
                    *(_call_worker(joiner.worker.wait_ready, 2 * self._timeout_s) for joiner in joining)
                )
            state, left_s = LoanState.FETCHING_STATE, deadline_s - loop.time()
            for joiner in joining:
                self._number = joiner.number = self._number + 1
                numbers.append(joiner.number)
            limits = {"timeout_s": self._timeout_s, "silence_s": self._silence_s}
            invited = await self._core.ask("invite", numbers=numbers, **limits)
            async with asyncio.timeout(left_s):
                await together(*(self._fetch(joiner, invited) for joiner in joining))
            state = LoanState.ZERO_SYNC
            async with between_steps() as started_s:
                await self._core.ask("admit", numbers=numbers)
        except BaseException as error:
            await self._kill(joining)
            if isinstance(error, TrainerLost) or not isinstance(error, UserError | OSError):
                raise
            if numbers:  # The GPUs are free, so the loan need not wait for the train step in flight.
                self._hooks.spawn(self._cancel_invitations(numbers), "end of an invitation")
            if isinstance(error, TimeoutError):
                late = f"{state} took longer than elastic_hybrid_join_timeout_s ({self._timeout_s:g} s)"
                raise ResizeFailed(late, FailureKind.TIMEOUT) from None
            raise ResizeFailed(f"{state} failed: {error}") from error
        for joiner in joining:
            joiner.watch = self._hooks.spawn(self._watch(joiner), f"watch of joiner {joiner.number}")
        self._active += joining
        return started_s

    async def _gather_workers(self, groups: Sequence[Slots], found: list[_Joiner]) -> None:
        """Reuse or start a temporary trainer replica for each group of GPUs, and append it to `found`.

        An idle replica on these GPUs is killed if it has died or matches no group exactly.
        """
        wanted = {slot for slots in groups for slot in slots}
        there = [joiner for joiner in self._idle if wanted.intersection(joiner.slots)]
        self._idle = [joiner for joiner in self._idle if joiner not in there]
        found += there
        fits = await asyncio.gather(*(self._wait_until_idle(joiner) for joiner in there))
        unfit = [
            joiner for joiner, fit in zip(there, fits, strict=True) if not (fit and joiner.slots in groups)
        ]
        await self._kill(unfit)
        found[:] = [joiner for joiner in there if joiner not in unfit]
        for slots in groups:
            if all(joiner.slots != slots for joiner in found):
                found.append(_Joiner(slots, await self._hooks.start(slots)))
                self._all.append(found[-1])

    async def _fetch(self, joiner: _Joiner, invited: dict[str, Any]) -> None:
        address = invited["host"], invited["port"], joiner.number
        version = await _call_worker(joiner.worker.fetch, *address, self._timeout_s)
        if version != invited["version"]:
            raise UserError(f"joiner {joiner.number} has fetched version {version}, not {invited['version']}")

    async def _cancel_invitations(self, numbers: list[int]) -> None:
        with contextlib.suppress(UserError):  # The core trainer is monitored separately.
            await self._core.ask("dismiss", numbers=numbers)

    async def _watch(self, joiner: _Joiner) -> None:
        try:
            await together(joiner.worker.watch(), self._until_dropped(joiner.number))
        except UserError as error:
            self._hooks.lost(joiner.slots, str(error))
            await self._kill([joiner])  # This also stops the core trainer from waiting for it.

    async def _until_dropped(self, number: int) -> None:
        """Poll until the permanent trainer drops the temporary replica `number`, then raise UserError.

        This catches a hung rank, which only the trainer notices if the replica's first rank still responds.
        """
        while True:
            await asyncio.sleep(_POLL_S)
            lost: dict[int, str] = {}
            with contextlib.suppress(UserError):
                lost = dict((await self._core.ask("members"))["lost"])
            if number in lost:
                raise UserError(f"the trainer has dropped joiner {number}: {lost[number]}")

    async def leave(self, groups: Collection[Slots], between_steps: BetweenSteps) -> float:
        """Remove the temporary trainer replicas on these GPU groups, and wait until the GPUs are free.

        Return the timestamp at which training paused for the change.
        """
        leaving = [joiner for joiner in self._active if joiner.slots in groups]
        async with between_steps() as started_s:
            self._active = [joiner for joiner in self._active if joiner not in leaving]
            for joiner in leaving:
                assert joiner.watch is not None
                joiner.watch.cancel()
            await self._core.ask("dismiss", numbers=[joiner.number for joiner in leaving])
        rested = await asyncio.gather(*map(self._wait_until_idle, leaving))
        self._idle += [joiner for joiner, rests in zip(leaving, rested, strict=True) if rests]
        await self._kill([joiner for joiner in leaving if joiner not in self._idle])
        return started_s

    async def _wait_until_idle(self, joiner: _Joiner) -> bool:
        if joiner.end is None:
            with contextlib.suppress(UserError, TimeoutError):
                await asyncio.wait_for(joiner.worker.rest(), self._silence_s)
                return True
        return False

    async def end_idle(self) -> None:
        """Kill the idle trainer replicas that were kept for reuse."""
        idle, self._idle = self._idle, []
        await self._kill(idle)

    async def close(self) -> None:
        """Kill all temporary trainer replicas."""
        for joiner in self._active:
            assert joiner.watch is not None
            joiner.watch.cancel()
        await self._kill(list(self._all))

    async def _kill(self, joiners: Collection[_Joiner]) -> None:
        """Kill these replicas' processes, and wait for them to exit.

        Cancelling the caller does not interrupt the kill, and `close` still waits for it.
        """
        ends: list[asyncio.Task[None]] = []
        for joiner in joiners:
            joiner.end = joiner.end or asyncio.create_task(joiner.worker.kill())
            ends.append(joiner.end)
        await asyncio.shield(asyncio.gather(*ends))
        self._all = [joiner for joiner in self._all if joiner not in joiners]


async def _call_worker(call: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    """Await a temporary trainer replica's method `call`, converting TrainerLost to UserError.

    TrainerLost would wrongly signal that the permanent trainer has died.
    """
    try:
        return await call(*arguments)
    except TrainerLost as error:
        raise UserError(str(error)) from error
