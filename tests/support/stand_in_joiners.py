"""A core trainer's membership and joiners' processes as stand-ins, each of which may fail in one phase of a loan."""

import asyncio
from dataclasses import dataclass, field

from executor.trainer.client import TrainerLost
from libra.core.errors import UserError
from tests.support.fake_run import FakeTrainer

PHASES = ("launch", "start", "fetch", "admit", "train", "rest", "idle")


async def for_ever():
    await asyncio.Event().wait()


@dataclass(eq=False)
class StandInWorker:
    """fault: a phase, and `dies` or `freezes`. A frozen one in `train` still has a heartbeat."""

    core: "StandInCore"
    slots: tuple
    fault: tuple[str, str] = ("", "")
    alive: bool = True
    on_gpus: bool = True
    number: int = 0
    num_loans: int = 0

    async def _do(self, phase):
        await asyncio.sleep(self.core.delay_s())
        if self.fault == (phase, "freezes"):
            await for_ever()
        if self.fault == (phase, "dies") or not self.alive:
            raise TrainerLost("joiner rank 0 ended with status 137")

    async def wait_ready(self, timeout_s):
        await self._do("start")

    async def fetch(self, host, port, member, timeout_s):
        self.on_gpus, self.number, self.num_loans = True, member, self.num_loans + 1
        await self._do("fetch")
        return self.core.invited[member]

    async def watch(self):
        await asyncio.sleep(5 * self.core.delay_s())
        if self.fault[0] == "train":
            self.core.active.remove(self.number)
            self.core.lost[self.number] = "Timed out"
        await self._do("train")
        await for_ever()

    async def rest(self):
        assert self.number not in self.core.active
        await self._do("rest" if self.on_gpus else "idle")
        self.on_gpus = False

    async def kill(self):
        assert self.alive, "killed twice"
        await asyncio.sleep(self.core.delay_s())
        self.alive = self.on_gpus = False


@dataclass
class StandInCore(FakeTrainer):
    """faults: of the next workers to start. trained_with: the number of joiners in each step."""

    faults: list = field(default_factory=list)
    workers: list = field(default_factory=list)
    invited: dict = field(default_factory=dict)
    active: list = field(default_factory=list)
    lost: dict = field(default_factory=dict)
    trained_with: list = field(default_factory=list)
    newest: int = 0

    def delay_s(self):
        return 0.01

    async def start(self, config, slots):
        fault = self.faults.pop(0) if self.faults else ("", "")
        if fault[0] == "launch":
            raise UserError("no port is free")
        self.workers.append(StandInWorker(self, slots, fault))
        return self.workers[-1]

    async def step(self, batch, version):
        self.trained_with.append(len(self.active))
        return await super().step(batch, version)

    async def ask(self, name, numbers=(), **limits):
        await asyncio.sleep(self.delay_s())
        if name == "invite":
            assert min(numbers) > self.newest
            self.newest = max(numbers)
            self.invited |= dict.fromkeys(numbers, self.version)
        elif name == "admit":
            for number in numbers:
                del self.invited[number]
            if any(each.number in numbers and each.fault[0] == "admit" for each in self.workers):
                raise UserError("trainer: a joiner did not join")
            self.active += numbers
        elif name == "dismiss":
            self.active = [number for number in self.active if number not in numbers]
            for number in numbers:
                self.invited.pop(number, None)
                self.lost.pop(number, None)
        return {"host": "", "port": 0, "version": self.version, "lost": list(self.lost.items())}
