"""Sample turns in a model's own format, rendered by its chat template.

A template only renders whole chats, so a turn is the part of a rendered chat that follows the generation prompt.
Templates differ in how they expect a thought and a call's arguments, so each known form is tried.
"""

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from executor.tasks.prompts.tool_calls import Call, Parameter, Tool
from libra.core.errors import UserError

QUESTION: Final = "how much is it?"
THOUGHT: Final = "maybe it is 3"
ANSWER: Final = "it is 4, sqrt(16)"
"""The sample answer. It resembles a Python call, which a careless parser takes for a tool call."""
RESULT: Final = "the tool says 4"
TOOL: Final = Tool(
    "calc",
    "Compute a term.",
    {
        "term": Parameter("The term."),
        "label": Parameter("Its name."),
        "digits": Parameter("The precision.", "integer"),
        "exact": Parameter("Whether to keep fractions.", "boolean"),
    },
)
CALL: Final = Call(TOOL.name, {"term": "1 < 2, f(x)", "label": "1984", "digits": 2, "exact": False})

_ASKED: Final = {"role": "user", "content": QUESTION}
_THOUGHT_KEYS: Final = ("reasoning_content", "reasoning", "thinking", "thought")
_SPLIT_AT_TAG: Final = re.compile(r"""split\(\s*["']([^\s"'\w]+?/[^\s"']+)["']""")
_OPEN_TAG: Final = re.compile(r"[<\[][^<>\[\]\s]*\Z")
_NEXT_TAG: Final = re.compile(r"\s*(<[^<>]*>|\[[^\[\]]*\]|\S*)")


class Render(Protocol):
    """Applies a chat template, and raises `UserError` if the template rejects the messages."""

    def __call__(self, messages: Sequence[Mapping[str, Any]], tools: Any, *, prompt: bool) -> str:
        """Render `messages`, followed by the generation prompt if `prompt` is set."""
        ...


@dataclass(frozen=True, slots=True)
class Sample:
    """A rendered chat, split where the model starts to generate.

    Attributes:
        text: The model's turn, followed by the rest of the chat.
    """

    prompt: str
    text: str


@dataclass(frozen=True, slots=True)
class Samples:
    """The sample turns of one chat template.

    Attributes:
        answer: A turn with `ANSWER`, after `THOUGHT` if the template has thoughts. None if the template rejects it.
        calls: A turn with `CALL` and then `RESULT`, for each form of the call that the template renders.
        tools_prompt: The prompt that offers `TOOL`, or "" if the template rejects it.
    """

    answer: Sample | None
    calls: tuple[Sample, ...]
    tools_prompt: str


def render_samples(render: Render, source: str) -> Samples:
    """Render the sample turns with a chat template, whose text is `source`."""
    prompt = _attempt(render, [_ASKED], None, prompt=True)
    tools_prompt = _attempt(render, [_ASKED], [TOOL.schema], prompt=True)
    answer = _turn(render, prompt, {"content": ANSWER})
    if answer and THOUGHT not in answer.text:
        answer = _with_removed_thought(render, source, answer)
    calls = (_call_turn(render, tools_prompt, *form) for form in _call_forms())
    return Samples(answer, tuple(dict.fromkeys(filter(None, calls))), tools_prompt)


def _attempt(render: Render, messages: Sequence[Mapping[str, Any]], tools: Any, *, prompt: bool) -> str:
    try:
        return render(messages, tools, prompt=prompt)
    except UserError:
        return ""


def _call_forms() -> Iterator[tuple[Any, str | None]]:
    """Yield each form of a call's arguments, with each form of its message's empty content."""
    for content in ("", None):
        yield dict(CALL.arguments), content
        yield json.dumps(CALL.arguments), content


def _call_turn(render: Render, prompt: str, arguments: Any, content: str | None) -> Sample | None:
    call_id = "call00000"  # Mistral requires nine characters.
    call = {"id": call_id, "type": "function", "function": {"name": CALL.name, "arguments": arguments}}
    result = {"role": "tool", "content": RESULT, "name": CALL.name, "tool_call_id": call_id}
    sample = _turn(render, prompt, {"content": content, "tool_calls": [call]}, result)
    return sample if sample and "f(x)" in sample.text else None


def _turn(
    render: Render, prompt: str, message: Mapping[str, Any], *results: Mapping[str, Any]
) -> Sample | None:
    """Render an assistant message with a thought, or without one if the template or the prompt allows none."""

    def sample(fields: Mapping[str, Any]) -> tuple[str, str]:
        chat = [_ASKED, {"role": "assistant", **message, **fields}, *results]
        whole = _attempt(render, chat, [TOOL.schema] if results else None, prompt=bool(results))
        return _after_shared_start(prompt.partition(QUESTION)[2], whole.partition(QUESTION)[2])

    parts = [{"type": "thinking", "thinking": THOUGHT}, {"type": "text", "text": message["content"] or ""}]
    for fields in (*({key: THOUGHT} for key in _THOUGHT_KEYS), {"content": parts}):
        prefilled, text = sample(fields)
        # A template that expects text prints the list of parts as it is.
        if THOUGHT in text and not re.search(rf"""["']thinking["']: ["']{THOUGHT}""", text):
            closing = _NEXT_TAG.match(text.partition(THOUGHT)[2])
            if closing and closing[1] and closing[1] in prefilled:  # Thinking is turned off.
                break
            return Sample(prompt, text)
    text = sample({})[1]
    return Sample(prompt, text) if prompt and text else None


def _after_shared_start(prompt: str, whole: str) -> tuple[str, str]:
    """Return both texts without their common prefix, which never ends inside a tag at which they differ."""
    shared = os.path.commonprefix([prompt, whole])  # noqa: RUF071 - these are texts, not paths
    count = len(shared if shared == prompt else _OPEN_TAG.sub("", shared))
    return prompt[count:], whole[count:]


def _with_removed_thought(render: Render, source: str, answer: Sample) -> Sample:
    """Add a thought to an answer, if the template removes the text before a closing tag from earlier turns.

    Such a template never writes a thought, but its model does.
    """
    for closing in _SPLIT_AT_TAG.findall(source):
        chat = [_ASKED, {"role": "assistant", "content": THOUGHT + closing + ANSWER}, _ASKED]
        whole, prompt_end = _attempt(render, chat, None, prompt=True), answer.prompt.partition(QUESTION)[2]
        if ANSWER in whole and THOUGHT not in whole and closing not in prompt_end:
            opening = closing.replace("/", "", 1)
            start = "" if opening in prompt_end else opening
            return Sample(answer.prompt, start + THOUGHT + closing + answer.text)
    return answer
