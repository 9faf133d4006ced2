"""Makes TRL's own rollouts follow a job's trajectories, and checks that they did."""

# pyright: reportMissingImports=false

import asyncio
import copy
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.gpu.whole_run.job import Job

_TEMPLATE: Final = (
    "{% for message in messages %}{{ message.content }}"
    "{% for call in message.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}{% endfor %}"
)
"""It adds no token to a prompt or to a tool's result, since the recorded lengths include those of their markup."""


class Script:
    """Stands in for what random weights cannot do: end a turn after so many tokens, and write a tool call.

    TRL generates one turn of all unfinished trajectories at a time, in the order of the batch. With `reuses`, the
    last step's turns are returned at once and tools take no time.
    """

    def __init__(self, job: Job) -> None:
        self._trajectories = job.trajectories()
        self.has_tools = any(len(each.turns) > 1 for each in self._trajectories)
        self.reuses = False
        self._outputs: dict[int, Any] = {}
        self._replies: Iterator[dict[str, Any]] = iter(())
        self.begin_step()

    def begin_step(self) -> None:
        """Expect the first turns."""
        self._turn, self._num_calls = 0, 0

    def tokenizer(self, folder: Path) -> Any:
        """Return the model's tokenizer, which finds a tool call in every turn but a trajectory's last."""
        from transformers import AutoTokenizer

        made: Any = AutoTokenizer.from_pretrained(folder, padding_side="left", truncation_side="left")
        made.chat_template = _TEMPLATE
        made.response_template = {}  # Without one, TRL does not ask the parser.
        made.parse_response = lambda *_, **__: next(self._replies)
        return made

    async def shell(self, trajectory: int, turn: int) -> str:
        """Take as long as the recorded call, and return as many tokens.

        Args:
            trajectory: Its place in the batch.
            turn: The turn that calls.
        """
        played = self._trajectories[trajectory]
        await asyncio.sleep(0 if self.reuses else played.turns[turn].tool_latency_s)
        self._num_calls += 1
        return "x" * played.new_tokens(turn + 1)

    def generate(self, generate: Any, prompts: Sequence[Any], sampling_params: Any, **more: Any) -> Any:
        """Call the engine's `generate` with the lengths of the next turn."""
        turn = self._turn
        self._turn += 1
        unfinished = {i: each.turns[turn] for i, each in enumerate(self._trajectories) if each.turns[turn:]}
        if not self.reuses:
            forced = [copy.copy(sampling_params) for _ in prompts]
            for params, wanted in zip(forced, unfinished.values(), strict=True):
                params.max_tokens = wanted.output_tokens
            self._outputs[turn] = generate(prompts, sampling_params=forced, **more)
        outputs = self._outputs[turn]
        found = [(len(each.prompt_token_ids), len(each.outputs[0].token_ids)) for each in outputs]
        if found != [(each.prompt_tokens, each.output_tokens) for each in unfinished.values()]:
            raise RuntimeError(f"TRL's turn {turn} does not have the job's lengths")
        self._replies = (self._reply(i, turn) for i in unfinished)
        return outputs

    def _reply(self, trajectory: int, turn: int) -> dict[str, Any]:
        reply: dict[str, Any] = {"role": "assistant", "content": ""}
        if turn + 1 < len(self._trajectories[trajectory].turns):
            function = {"name": "shell", "arguments": {"trajectory": trajectory, "turn": turn}}
            reply["tool_calls"] = [{"type": "function", "function": function}]
        return reply

    def end_step(self, completion_ids: Sequence[Sequence[int]]) -> None:
        """Raise RuntimeError unless every turn and every tool call of the job has ended."""
        lengths = [each.num_tokens - each.new_tokens(0) for each in self._trajectories]
        if [len(ids) for ids in completion_ids] != lengths:
            raise RuntimeError("TRL's answers do not have the job's lengths")
        if self._num_calls != sum(len(each.turns) - 1 for each in self._trajectories):
            raise RuntimeError("TRL has not made the job's tool calls")
        self.begin_step()

    def prefix_hit_rate(self) -> float:
        """Return the share of the last step's prompt tokens that the engine found in its cache."""
        outputs = [each for turn in self._outputs.values() for each in turn]
        cached = sum(each.num_cached_tokens for each in outputs)
        return cached / sum(len(each.prompt_token_ids) for each in outputs)
