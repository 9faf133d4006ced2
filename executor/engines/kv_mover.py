"""Copying of a trajectory's KV cache between real engines, through temporary files.

Each engine is triggered by a request for one throwaway token after the trajectory's context. The source
writes the context's cached blocks to files, and the target loads them into its prefix cache, where they
remain evictable. A copy therefore waits in both engines' queues, and costs a prefill of any blocks that the
source has evicted.

A copy never overlaps a weight load on either replica, so the weights stay fixed during it. The files are
deleted after each copy, and at most `AT_ONCE` contexts are on disk at a time.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.engines.errors import EngineError
from executor.engines.http.wire import GenerateRequest, GenerateResult
from executor.engines.replica import RealReplica
from executor.engines.replica_state import ReplicaState
from executor.engines.serving import Surroundings, Tasks
from executor.engines.vllm_plugins import kv_files
from executor.engines.vllm_plugins.kv_files import FETCH, PARK, VERSION
from executor.system.error_text import first_line
from libra.core.actions import MigrateTrajectory
from libra.core.events import ActionFailed, TrajectoryMigrated
from libra.core.ids import ActionId, FailureKind

AT_ONCE: Final = 2
TIMEOUT_S: Final = 120.0
"""The timeout for each of a copy's two requests, which may queue behind long turns."""
_METADATA_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.005
_HIGHEST_PRIORITY: Final = -(10**9)
"""A priority ahead of all turns, for engines that use priority scheduling."""


class Refused(Exception):
    """A KV cache copy is not possible. The message gives the reason in one line."""


class KvMover:
    """Copies a trajectory's KV cache between replicas.

    Args:
        folder: A directory shared with the engines, or None if KV transfer is off.
        by_priority: Whether the engines use priority scheduling.
    """

    def __init__(self, folder: Path | None, around: Surroundings, tasks: Tasks, *, by_priority: bool) -> None:
        self._folder = folder
        self._now = around.now
        self._emit = around.emit
        self._tasks = tasks
        self._priority = _HIGHEST_PRIORITY if by_priority else 0
        self._room = asyncio.Semaphore(AT_ONCE)

    def start(
        self,
        action_id: ActionId,
        action: MigrateTrajectory,
        source: ReplicaState,
        target: ReplicaState,
        token_ids: Sequence[int],
    ) -> None:
        """Start copying the KV cache of the context `token_ids`, or emit `ActionFailed` if that is impossible."""
        reason = self._rejection_reason(source, target)
        if reason:
            self._emit(ActionFailed(action_id, FailureKind.REFUSED, reason))
        elif source.replica is None or target.replica is None:
            self._emit(ActionFailed(action_id, FailureKind.REPLICA_LOST, "replica is down"))
        else:
            task = self._tasks.spawn(self._migrate(action_id, action, source, target, token_ids))
            for state in (source, target):
                state.pending.add(action_id)
                state.add_task(task)

    def _rejection_reason(self, source: ReplicaState, target: ReplicaState) -> str:
        """Return why the configuration rules out a KV cache copy between these replicas, or "" if allowed."""
        if self._folder is None:
            return "KV is not transferred here; set heterogeneous_rollout.engine.kv_transfer"
        if source.plan.tp != target.plan.tp:
            return (
                f"TP {source.plan.tp} and {target.plan.tp}: a KV cache is copied only between equal TP sizes"
            )
        return ""

    async def _migrate(
        self,
        action_id: ActionId,
        action: MigrateTrajectory,
        source: ReplicaState,
        target: ReplicaState,
        token_ids: Sequence[int],
    ) -> None:
        """Copy the KV cache, then emit `TrajectoryMigrated` or `ActionFailed`.

        If either replica goes down, this task is cancelled and the replica's teardown fails the action.
        """
        first, second = sorted((source, target), key=lambda state: state.plan.replica_id)
        try:
            async with first.loading, second.loading, self._room:
                started_s = self._now()
                num_tokens, num_bytes = await self._copy(f"m{action_id}", source, target, token_ids)
        except Refused as error:
            event = ActionFailed(action_id, FailureKind.REFUSED, str(error))
        except (EngineError, TimeoutError, OSError) as error:
            for state in (source, target):
                if state.replica is not None:
                    await state.replica.suspect()  # If the replica is lost, this task is cancelled.
            event = ActionFailed(action_id, FailureKind.ENGINE_ERROR, first_line(error))
        else:
            event = TrajectoryMigrated(
                action_id,
                action.trajectory_id,
                action.source,
                action.target,
                num_tokens,
                num_bytes,
                started_s,
                self._now(),
            )
        for state in (source, target):
            state.pending.discard(action_id)
        self._emit(event)

    async def _copy(
        self, name: str, source: ReplicaState, target: ReplicaState, token_ids: Sequence[int]
    ) -> tuple[int, int]:
        """Copy the KV cache, and return the number of tokens and bytes that the target loaded."""
        sender, receiver = source.replica, target.replica
        assert self._folder is not None
        assert sender is not None
        assert receiver is not None
        if sender.version != receiver.version:
            raise Refused(f"weights {sender.version} and {receiver.version} differ")
        for replica in (sender, receiver):
            if missing := (await replica.client.features()).missing("generate"):
                raise Refused(f"{replica.name}: {missing[0]}")
        # Leave room for the one generated token.
        context = tuple(token_ids[: min(source.max_model_len, target.max_model_len) - 1])
        try:
            parked = await self._request_transfer(sender, context, PARK, name)
            if parked.cached_tokens <= 0:
                return 0, 0
            notes = await self._wait_for_shard_metadata(name, source.plan.tp)
            await self._request_transfer(receiver, context, FETCH, name)
            taken = self._num_tokens_loaded(name)
            num_bytes = sum(note.num_bytes for note in notes)
            return taken, num_bytes * taken // notes[0].num_tokens
        finally:
            kv_files.remove(self._folder, name)

    async def _request_transfer(
        self, replica: RealReplica, context: tuple[int, ...], what: str, name: str
    ) -> GenerateResult:
        request = GenerateRequest(
            request_id=f"{name}.{what}",
            token_ids=context,
            max_tokens=1,
            temperature=0.0,
            priority=self._priority,
            kv_transfer={what: name, VERSION: int(replica.version)},
        )
        return await replica.client.generate(request, TIMEOUT_S)

    async def _wait_for_shard_metadata(self, name: str, tp: int) -> list[kv_files.Note]:
        """Wait until every source rank has written its KV shard, and return their metadata."""
        assert self._folder is not None
        async with asyncio.timeout(_METADATA_TIMEOUT_S):
            while True:
                notes = [kv_files.read_note(self._folder, name, rank) for rank in range(tp)]
                found = [note for note in notes if note is not None]
                if len(found) == tp:
                    return found
                await asyncio.sleep(_POLL_S)

    def _num_tokens_loaded(self, name: str) -> int:
        assert self._folder is not None
        with contextlib.suppress(FileNotFoundError):
            return int(kv_files.taken_path(self._folder, name).read_text(encoding="utf-8"))
        return 0
