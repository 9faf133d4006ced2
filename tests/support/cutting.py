"""A router, an environment and stand-in engines for tests that cut turns at random points."""

import asyncio
import random
import re
import zlib
from dataclasses import dataclass, replace

from executor.tasks.environments.base import End, Message, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from libra import api
from libra.core.ids import ToolStatus
from tests.support.agents import call
from tests.support.fake_run import STOP

PHRASES = ("EN", "END", "\n", "\n\n", "</tool", call("shell"), "so ", "let me see, ", "well, ", "D")


def scripted_token(context, weights, vocab_size):
    """A model that says random phrases. They depend on what came before its message, and not on the weights."""
    before, _, said = bytes(token for token in context if token < 256).rpartition(b"assistant: ")
    rng = random.Random(before)
    script = "".join(rng.choices(PHRASES, k=rng.randint(3, 12))).encode()
    return script[len(said)] if len(said) < len(script) else STOP


@dataclass(frozen=True)
class ToolsConfig:
    num_tasks: int = 8


class Tools:
    """Episodes of up to four turns, whose tool results and rewards depend on each turn's whole text."""

    def __init__(self, config: ToolsConfig):
        self.tasks = [Task(number, f"task {number}") for number in range(config.num_tasks)]
        self.turn_rules = TurnRules(stop=("END", "\n\n", "</tool_call>"))

    def reset(self, task, rng):
        return _ToolsEpisode(task)


class _ToolsEpisode:
    def __init__(self, task):
        self.first_prompt, self.texts = Observation((Message("user", task.text),)), []

    def step(self, turn_text, turn_token_ids):
        self.texts.append(turn_text)
        digest = zlib.crc32(repr(self.texts).encode()) % 2**20
        if len(self.texts) == 4:
            return End(float(digest))

        async def answer():
            return ToolResult(ToolStatus.SUCCESS, str(digest), 0.0)

        return ToolCall("shell" if turn_text.endswith("</tool_call>") else "user", answer)

    def observe(self, result):
        return Observation((Message("user", result.payload),))

    def on_context_full(self):
        return End(-1.0)


@dataclass(frozen=True)
class CutterConfig:
    longest_chunk: int = 0
    aborts: bool = False


class Cutter:
    """Sends each request to a random replica, with a chunk of random size. aborts: all turns, at each poll."""

    def __init__(self, config: CutterConfig, rng):
        self.config, self.rng, self.placement = config, rng, api.Placement(self.choose)

    def choose(self, trajectory, view):
        ready = [key for key, each in view.replicas.items() if each.status is api.ReplicaStatus.READY]
        return (ready[self.rng.integers(len(ready))], "at random") if ready else None

    def on_event(self, now, event, view):
        if self.config.aborts and isinstance(event, api.MetricsSampled):
            for each in list(view.trajectories.values()):
                if each.place is api.Place.GENERATING:
                    yield api.AbortTurn(each.trajectory_id, each.submit_id, "cut")
        for action in self.placement.on_event(event, view):
            chunk = int(self.rng.integers(self.config.longest_chunk + 1))
            yield replace(action, max_tokens=chunk) if isinstance(action, api.SubmitTurn) else action


def interrupt(servers, how, seed, first_late):
    """Interrupt requests after random messages, and most often where a stop string may have begun.

    how: `lost` breaks the stream, and `abort` holds it until it is aborted. `sleep` holds only trajectories from
    `first_late` on, until the engines first sleep, and lets the others wait until one is held.
    """
    rng, one_is_held, transports = random.Random(seed), asyncio.Event(), {}

    def wrap(server):
        async def stream(sequence, response, native, transport, original=server._stream):
            transports[sequence] = transport
            await original(sequence, response, native, transport)

        async def until(sequence, due_s, loop, original=server.engine._wait_until_due):
            chance = 0.5 if sequence.context[-1] in b"EN\n/" else 0.02
            if how == "sleep" and int(re.search(r"\d+", sequence.request_id)[0]) < first_late:
                await one_is_held.wait()
            elif sequence.num_output and "/sleep" not in server.calls and rng.random() < chance:
                one_is_held.set()
                if how == "lost":
                    transports[sequence].close()
                while not sequence.aborted:
                    sequence.wake.clear()
                    await sequence.wake.wait()
            return await original(sequence, due_s, loop)

        server._stream, server.engine._wait_until_due = stream, until

    for server in servers:
        wrap(server)
