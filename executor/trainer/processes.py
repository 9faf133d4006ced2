"""The trainer's ranks, a process each, on the nodes of a launcher.

Guarantees: all ranks run or none does: when one ends unasked, `died` tells which was the cause, and why; `stop` ends
all of them; a driver that is killed leaves none behind (`executor.system.launchers.base`).
"""

import asyncio
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Self

from executor.system.access import SECRET_VARIABLE
from executor.system.launchers.base import Node, Process, Program, import_path, last_words, thread_variables
from executor.trainer.spec import TrainerConfig, TrainerSpec
from libra.system._usercode.shadowing import module_command

NUM_PORTS: Final = 2
"""On the node of rank 0: of the ranks' rendezvous, and of its server."""

_ECHO = re.compile(r"Connection (closed|reset)|Broken pipe|remote process exited|ended with status 0:")
"""Last words of a rank that ends because another did."""
_CAUSE_WAIT_S: Final = 3.0
_CUDA_QUEUES: Final = "CUDA_DEVICE_MAX_CONNECTIONS"


class TrainerProcesses:
    """One running trainer. Make it with `start`."""

    def __init__(self, spec: TrainerSpec, master: Node) -> None:
        self.spec = spec
        self.ranks: list[Process] = []
        self._master = master
        self._cause: asyncio.Task[str] | None = None

    @classmethod
    async def start(
        cls,
        config: TrainerConfig,
        model_path: str | Path,
        folder: Path,
        nodes: Mapping[Node, int],
        *,
        start_version: int = 0,
        checkpoint: str | Path = "",
        on_gpus: bool = False,
        colocated: bool = False,
        python: str = sys.executable,
        timeout_s: float = 1800.0,
        secret: str = "",
        writable: Sequence[Path] = (),
        gpus: Mapping[Node, tuple[int, ...]] | None = None,
        joiner: bool = False,
        cpu_threads: int = 1,
        keeps_memory: bool = False,
        engine_gib: float = 0.0,
    ) -> Self:
        """Start the ranks, with specification and logs in `folder`; they are not ready yet. Raises UserError.

        config: with train_dp_size filled in. nodes: how many ranks each has, in their order. gpus: theirs on each
        node, by default its first. secret: what commands must carry; empty admits all. writable, joiner,
        keeps_memory, engine_gib: see `TrainerSpec`. cpu_threads: of each rank that has no GPU.
        """
        if config.train_dp_size < 1:
            raise ValueError("train_dp_size must be filled in; see TrainerConfig.with_dp")
        folder.mkdir(parents=True, exist_ok=True)
        master = next(iter(nodes))
        spec = TrainerSpec(
            config=config,
            model_path=str(Path(model_path).resolve()),
            master_port=await master.take_port(),
            control_port=await master.take_port(),
            master_address=master.address,
            start_version=start_version,
            checkpoint=str(Path(checkpoint).resolve()) if checkpoint else "",
            timeout_s=timeout_s,
            colocated=colocated,
            writable=tuple(str(path.resolve()) for path in writable),
            joiner=joiner,
            on_gpus=on_gpus,
            keeps_memory=keeps_memory,
            engine_gib=engine_gib,
        )
        path = folder.resolve() / "trainer_spec.json"
        spec.write(path)
        argv = [*module_command(python, "executor.trainer.worker"), str(path)]
        places = [(node, local_rank) for node, count in nodes.items() for local_rank in range(count)]
        made, role = cls(spec, master), "joiner" if joiner else "trainer"
        try:
            for rank, (node, local_rank) in enumerate(places):
                own = ((gpus or {}).get(node) or tuple(range(nodes[node]))) if on_gpus else ()
                env = rank_environment(rank, local_rank, on_gpus) | {SECRET_VARIABLE: secret}
                if not on_gpus:
                    env |= thread_variables(cpu_threads)
                # Megatron overlaps by the order of kernels in one queue, and FSDP by streams that need several.
                if on_gpus and not config.fsdp:
                    env[_CUDA_QUEUES] = os.environ.get(_CUDA_QUEUES, "1")
                log_path = folder / f"trainer_rank{rank}.log"
                made.ranks.append(await node.start(Program(f"{role} rank {rank}", argv, log_path, env, own)))
        except BaseException:
            await made.stop(0.0)
            raise
        return made

    @property
    def base_url(self) -> str:
        """Where rank 0 takes commands."""
        return f"http://{self.spec.master_address}:{self.spec.control_port}"

    async def died(self) -> str:
        """Wait until a rank ends, asked or not; one line that names it, its status and its last words."""
        if self._cause is None:
            self._cause = asyncio.create_task(self._first_to_fail())
        return await asyncio.shield(self._cause)

    async def _first_to_fail(self) -> str:
        """Those that only lost their connection to it may be seen to end before it."""
        waits = {asyncio.create_task(process.wait()): process for process in self.ranks}
        ended: list[str] = []
        try:
            while waits and all(map(_ECHO.search, ended)):
                limit_s = _CAUSE_WAIT_S if ended else None
                done, _ = await asyncio.wait(waits, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                ended += [last_words(waits.pop(task)) for task in list(waits) if task in done]
        finally:
            for task in waits:
                task.cancel()
        return next((words for words in ended if not _ECHO.search(words)), ended[0])

    async def stop(self, grace_s: float = 10.0) -> None:
        """End all ranks, and give their ports back."""
        await asyncio.gather(*(process.stop(grace_s) for process in self.ranks))
        for port in (self.spec.master_port, self.spec.control_port):
            await self._master.give_back(port)


def rank_environment(rank: int, local_rank: int, on_gpus: bool) -> dict[str, str]:
    """local_rank: among the ranks of its node, and so the GPU that it takes."""
    env = {
        "RANK": str(rank),
        "LOCAL_RANK": str(local_rank),
        "PYTHONPATH": import_path(),
        "HF_HUB_OFFLINE": "1",
        "PYTHONUNBUFFERED": "1",
    }
    if not on_gpus:
        return env | {"OMP_NUM_THREADS": "1"}  # ranks on a CPU share its cores
    # With dumps on, an NCCL error in any group, such as the link to a lost joiner, makes torch's monitor abort every
    # rank minutes later. The signal is a static flag as well as a key, so a store for each link would not contain it.
    return env | {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}
