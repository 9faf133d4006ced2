"""Measures the agent endpoint in whole executor runs, on stand-in engines and a stand-in trainer.

    python -m benchmarks.agents [--gate] [--agents 1000] [--rounds 3]

The cost of a call is the driver's CPU time for a turn of an agent, minus that for the same turn of a native
environment, with 4K and 32K tokens of history, through each of the three APIs. Agents, endpoint, tokenizer and
chat template are real.
Then `--agents` agents run at once: none gets past its first answer until all have had theirs.

`--gate` requires that every agent is trained on once with all its turns, that the endpoint adds under 2 ms to a
call of Chat Completions and at most three times as much at 32K as at 4K, and that a whole call through another API
takes at most 1.2 times the CPU.
"""

import argparse
import asyncio
import contextlib
import fcntl
import io
import json
import resource
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks.agents import agent
from benchmarks.execution.driver import Load, endpoints
from executor.runtime.attempt import Parts, execute
from executor.runtime.lifecycle import RealBackend
from executor.storage.run_folder import RunFolder
from executor.tasks.environments.base import End, Message, Observation, StepOutcome, Task, ToolCall, TurnRules
from executor.tasks.prompts.chat import ChatTokens, import_tokenizers_only
from executor.tasks.tools.result import ToolResult
from executor.testing.tiny_model import make_tiny_model
from executor.trainer.batch import Sample, StepResult, TrainBatch
from libra.core.ids import EndReason, Place, ToolStatus
from tests.support import fake_run

MAX_CALL_MS: Final = 2.0
MAX_RATIO: Final = 3.0
MAX_API_RATIO: Final = 1.2
_HISTORIES: Final = (4096, 32_768)
_TURNS: Final = 40
_BATCH: Final = 8
_OUTPUT_TOKENS: Final = 4
_RESULT: Final = agent.WORD * 8


@dataclass(frozen=True)
class TwinConfig:
    """The length of the first prompt."""

    history_tokens: int


class Twin:
    """The agent's task as a native environment."""

    turn_rules = TurnRules(_OUTPUT_TOKENS)

    def __init__(self, config: TwinConfig) -> None:
        self._prompt = Observation(tuple(map(Message.from_dict, agent.history(config.history_tokens))))
        self.tasks = [Task(0, "")]

    def reset(self, task: Task, rng: object) -> "_Episode":
        """See `Environment`."""
        return _Episode(self._prompt)


@dataclass
class _Episode:
    first_prompt: Observation
    num_turns: int = 0

    def step(self, turn_text: str, turn_token_ids: Sequence[int]) -> StepOutcome:
        self.num_turns += 1
        return ToolCall("tool", self._call) if self.num_turns < _TURNS else End(1.0)

    async def _call(self) -> ToolResult:
        return ToolResult(ToolStatus.SUCCESS, _RESULT, 0.0)

    def observe(self, result: ToolResult) -> Observation:
        return Observation((Message("tool", result.payload),))


@dataclass
class _Trainer(fake_run.FakeTrainer):
    cpu_s: float = 0.0

    async def step(self, batch: TrainBatch, version: int) -> StepResult:
        self.cpu_s = time.process_time() - self.cpu_s
        return await super().step(batch, version)


@dataclass
class _Bench:
    folder: Path
    tokens: ChatTokens
    addresses: Sequence[str]
    max_model_len: int

    def agent(self, history_tokens: int, num_turns: int, **more: str) -> dict[str, Any]:
        row = {"history_tokens": history_tokens, "turns": [(_OUTPUT_TOKENS, 0, _RESULT)] * num_turns, **more}
        (self.folder / "rows.jsonl").write_text(json.dumps(row) + "\n")
        return {"kind": "agent", "data_path": "rows.jsonl", "function": f"{agent.__file__}:run"}

    async def step(
        self,
        environment: dict[str, Any],
        size: int,
        on_backend: Callable[[RealBackend], object] = lambda _: None,
    ) -> tuple[float, tuple[Sample, ...]]:
        """Roll one batch out. Return the driver's CPU time in seconds, and the batch."""
        plan = fake_run.plan_with(
            self.folder,
            environment,
            *("total_steps=1", f"batch_size={size}", "n_samples=2", f"workload.max_prompts={size // 2}"),
            *(f"max_concurrent_rollouts={size}", f"heterogeneous_rollout.max_model_len={self.max_model_len}"),
            f"heterogeneous_rollout.engine={{max_num_seqs: {size}, max_num_batched_tokens: 8192}}",
            f"heterogeneous_rollout.scheduling.max_queue_length={size}",
            f"executor.trainer.max_seq_length_tokens={self.max_model_len}",
            f"executor.engines={{endpoints: {list(self.addresses)}, health_period_s: 30}}",
            "executor.metrics_period_s=30",
        )
        trainer = _Trainer()

        @contextlib.asynccontextmanager
        async def trainer_of(*_: object) -> AsyncIterator[Any]:
            yield trainer

        def begin(backend: RealBackend) -> None:
            on_backend(backend)
            trainer.cpu_s = time.process_time()

        root = Path(tempfile.mkdtemp(dir=self.folder))
        with contextlib.closing(RunFolder.open(root, plan.resolved.tree(), {}, fresh=False)) as run:
            launcher, host, parts = (
                fake_run.this_machine(),
                fake_run.host_of(plan),
                Parts(trainer_of, lambda _: self.tokens),
            )
            outcome = await execute(plan, run, launcher, host, lambda _: None, begin, parts)
        assert (outcome.reason, outcome.error) == (EndReason.STEPS_DONE, None), outcome
        return trainer.cpu_s, trainer.batches[1].samples

    async def call_ms(self, history_tokens: int, rounds: int) -> list[float]:
        """Return the median CPU time of a native turn, and of what an agent's turn adds to it through each API."""
        twin = {"kind": "benchmarks.agents.__main__:Twin", "history_tokens": history_tokens}
        rows: list[list[float]] = []
        for _ in range(rounds):
            native_s, expected = await self.step(twin, _BATCH)
            rows.append([native_s])
            for api in agent.APIS:
                agent_s, found = await self.step(self.agent(history_tokens, _TURNS, api=api), _BATCH)
                assert [each.tokens.tolist() for each in found] == [each.tokens.tolist() for each in expected]
                rows[-1].append(agent_s - native_s)
        return [1e3 * median(each) / (_BATCH * _TURNS) for each in zip(*rows, strict=True)]

    async def lost(self, count: int) -> int:
        """Run so many agents at once. Return how many were not trained on as one sequence of three turns."""
        with (self.folder / "gate").open("w") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)

            async def open_gate(backend: RealBackend) -> None:
                view = backend.controller.view
                while view.count(Place.IN_TOOL) + view.count(Place.DROPPED) < count:
                    await asyncio.sleep(0.1)
                fcntl.flock(gate, fcntl.LOCK_UN)

            environment = self.agent(256, 3, gate=gate.name)
            _, samples = await self.step(environment, count, lambda w: w.driver.spawn(open_gate(w), "gate"))
        turns = {s.trajectory_id: int((s.loss_mask[1:] > s.loss_mask[:-1]).sum()) for s in samples}
        return sum(turns.get(number) != 3 for number in range(count)) + len(samples) - len(turns)


async def _measure(folder: Path, num_agents: int, rounds: int) -> tuple[list[list[float]], int]:
    import_tokenizers_only()
    load = Load(in_flight=num_agents, prompt_tokens=_HISTORIES[-1] + 4096, tokens_per_s=float("inf"))
    model = make_tiny_model(folder / "tokenizer", words=[agent.WORD], max_length_tokens=load.max_model_len)
    fake_run.MODEL["max_position_embeddings"] = load.max_model_len
    async with endpoints(load, folder) as addresses:
        bench = _Bench(folder, ChatTokens.load(model), addresses, load.max_model_len)
        return [await bench.call_ms(each, rounds) for each in _HISTORIES], await bench.lost(num_agents)


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.agents", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--agents", type=int, default=1000, help="an even number")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--gate", action="store_true", help="exit 1 beyond the bounds")
    args = parser.parse_args()
    if args.agents < 2 or args.agents % 2 or args.rounds < 1:
        parser.error("--agents must be even and at least 2, and --rounds at least 1")
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 65_536), most))
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stderr(io.StringIO()):
        costs, num_lost = asyncio.run(_measure(Path(name), args.agents, args.rounds))
    print("history, tokens  native turn, ms  added by Chat Completions, Responses, Messages, ms")
    for history_tokens, (native_ms, *added_ms) in zip(_HISTORIES, costs, strict=True):
        print(
            f"{history_tokens:15,d} {native_ms:16.2f} {added_ms[0]:26.2f}",
            *(f"{ms:10.2f}" for ms in added_ms[1:]),
        )
    short_ms, long_ms = (row[1] for row in costs)
    api_ratio = max(
        (native_ms + max(others)) / (native_ms + chat_ms) for native_ms, chat_ms, *others in costs
    )
    print(
        f"a call through another API over Chat Completions: at most {api_ratio:.2f} (gate {MAX_API_RATIO:g})"
    )
    print(
        f"added at 32K over 4K: {long_ms / short_ms:.2f} (gate {MAX_RATIO:g}; each under {MAX_CALL_MS:g} ms)"
    )
    print(f"of {args.agents:,} agents at once, lost or trained twice: {num_lost}")
    holds = not num_lost and max(short_ms, long_ms) < MAX_CALL_MS and long_ms <= MAX_RATIO * short_ms
    return int(args.gate and not (holds and api_ratio <= MAX_API_RATIO))


if __name__ == "__main__":
    sys.exit(main())
