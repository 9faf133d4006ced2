"""Checks that Libra reads a chat template's sample turns as the thought, call and answer that they were made from.

Each turn is handled as in a run: it is tokenized, cut at its first stop token, decoded and parsed.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.samples import ANSWER, CALL, QUESTION, RESULT, THOUGHT, TOOL, Sample, Samples
from executor.tasks.prompts.tool_calls import read_calls
from executor.tasks.prompts.written_calls import without_thoughts
from libra.core.errors import UserError

_PROMPT_END_TOKENS: Final = 16
_SHOWN_CHARACTERS: Final = 120
_KNOWN_CALL_TAGS: Final = ("<tool_call>", "<function=")


class TurnReader(Protocol):
    """The part of `ChatTokens` that reads turns and appends tool results."""

    stop_token_ids: tuple[int, ...]

    def encode(self, text: str) -> list[int]: ...
    def decode(self, token_ids: Sequence[int], *, special: bool = False) -> str: ...
    def turn_text(self, turn: Sequence[int]) -> str: ...
    def called_tools(self, turn: Sequence[int]) -> list[str]: ...
    def next_prompt(
        self, observation: Observation, context: Sequence[int], called: Sequence[str] = ()
    ) -> list[int]: ...


@dataclass(frozen=True, slots=True)
class ReadBack:
    """What Libra gets wrong about a chat template. Each field describes one problem, or is empty.

    Attributes:
        answer: An answer is lost, or a thought counts as part of it.
        call: A tool call is not read with its name and arguments.
        result: A tool result does not reach the model as the template writes it. If the call is not read, this
            only covers a result that is left out.
    """

    answer: str = ""
    call: str = ""
    result: str = ""

    @property
    def rank(self) -> tuple[bool, bool, bool]:
        """A sort key that is lowest for the best reading. A wrong answer is worst, since it affects every job."""
        return bool(self.answer), bool(self.call), bool(self.result)


def read_back(tokens: TurnReader, samples: Samples) -> ReadBack:
    """Read a chat template's sample turns, and report what differs from their source."""
    read = next((each for each in samples.calls if _reads_call(tokens, each)), None)
    return ReadBack(
        _answer_problem(tokens, samples),
        "" if read else _call_problem(tokens, samples),
        _result_problem(tokens, read),
    )


def split_at_stop(tokens: TurnReader, sample: Sample) -> tuple[list[int], list[int]]:
    """Return a sample's turn, and the tokens from its stop token on, which are empty if it has none."""
    before_result = tokens.encode(sample.text.partition(RESULT)[0])
    end = next((i for i, token in enumerate(before_result) if token in tokens.stop_token_ids), None)
    return (before_result, []) if end is None else (before_result[:end], tokens.encode(sample.text)[end:])


def opens_thought(tokens: TurnReader, context: Sequence[int], turn_start: int) -> bool:
    """Return whether the prompt before `turn_start` ends by opening a `<think>` block."""
    prompt_end = context[max(0, turn_start - _PROMPT_END_TOKENS) : turn_start]
    return tokens.turn_text(prompt_end).rstrip().endswith("<think>")


def _reads_call(tokens: TurnReader, sample: Sample) -> bool:
    return read_calls(tokens.turn_text(split_at_stop(tokens, sample)[0]), [TOOL]) == [CALL]


def _answer_problem(tokens: TurnReader, samples: Samples) -> str:
    if samples.answer is None:
        return ""
    # Some templates write a thought only before a call.
    for sample in (samples.answer, *samples.calls[:1]):
        if _shows_thought(tokens, sample):
            return f"Libra cannot tell a thought from the answer in {_shown(tokens, sample)}"
    text = tokens.turn_text(split_at_stop(tokens, samples.answer)[0])
    visible = without_thoughts(text)
    answer, question = (tokens.decode(tokens.encode(each)).strip() for each in (ANSWER, QUESTION))
    if answer not in visible or question in visible or read_calls(text, [TOOL]):
        return f"Libra cannot find the answer in {_shown(tokens, samples.answer)}"
    return ""


def _shows_thought(tokens: TurnReader, sample: Sample) -> bool:
    """Return whether a sample's thought counts as output, in the whole turn or in one that a limit cuts off."""
    before, thought, _ = sample.text.partition(THOUGHT)
    if not thought:
        return False
    prompt = tokens.encode(sample.prompt)
    prefilled = "<think>" if opens_thought(tokens, prompt, len(prompt)) else ""
    whole = tokens.turn_text(split_at_stop(tokens, sample)[0])
    cut_off = tokens.turn_text(tokens.encode(before + thought))
    return any(THOUGHT in without_thoughts(text) for text in (whole, prefilled + cut_off))


def _call_problem(tokens: TurnReader, samples: Samples) -> str:
    if samples.calls:
        return f"Libra cannot read the tool call {_shown(tokens, samples.calls[0], with_thought=False)}"
    # SmolLM3's template writes no calls, but tells the model how to write them.
    if any(tag in samples.tools_prompt for tag in _KNOWN_CALL_TAGS):
        return ""
    return "it does not show how the model writes a tool call, so Libra cannot read one"


def _result_problem(tokens: TurnReader, call: Sample | None) -> str:
    turn, rest = split_at_stop(tokens, call) if call else ([], [])
    try:
        added = tokens.next_prompt(
            Observation((Message("tool", RESULT),)), rest[:1], tokens.called_tools(turn)
        )
    except UserError:
        return "it has no place for a tool result"
    found, wanted = (tokens.decode(each, special=True) for each in (added, rest[1:]))
    if rest and "".join(found.split()) != "".join(wanted.split()):
        return f"it writes a tool result as {wanted!r}, but Libra would write {found!r}"
    return ""


def _shown(tokens: TurnReader, sample: Sample, *, with_thought: bool = True) -> str:
    """Quote a sample's turn for an error message."""
    text = tokens.decode(split_at_stop(tokens, sample)[0], special=True)
    text = (text if with_thought else without_thoughts(text)).strip()
    return repr(text[:_SHOWN_CHARACTERS] + "..." * (len(text) > _SHOWN_CHARACTERS))
