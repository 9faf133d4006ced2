"""Agents on the `openai` client, and the native twin of one."""

from dataclasses import dataclass
from pathlib import Path

import openai

from examples.agent.agent import HTTP, TOOLS, open_box
from executor.tasks.datasets.loading import load
from executor.tasks.environments.base import End, Observation, Task, ToolCall, TurnRules
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus


def checksum(text):
    """A reward that differs within nearly every group."""
    return sum(text.encode()) % 7


def rewrite(row, base_url, api_key):
    """Stream a call, extend it, ask a sub-agent, and branch off the first answer."""
    client = openai.OpenAI(base_url=base_url, api_key=api_key, http_client=HTTP)
    assert [model.id for model in client.models.list()] == ["policy"]

    def say(*messages):
        response = client.chat.completions.create(model="any", messages=messages, tools=TOOLS)
        return response.choices[0].message

    def after(message, text):
        calls = [
            {"role": "tool", "tool_call_id": call.id, "content": text} for call in message.tool_calls or ()
        ]
        return calls or [{"role": "user", "content": text}]

    opening = {"role": "user", "content": f"Box {row['box']}?"}
    with client.chat.completions.create(model="any", messages=[opening], tools=TOOLS, stream=True) as chunks:
        state = openai.lib.streaming.chat.ChatCompletionStreamState()
        for chunk in chunks:
            state.handle_chunk(chunk)
    first = state.current_completion_snapshot.choices[0].message
    answers = [say(opening, first, *after(first, "one")), say({"role": "user", "content": "Sum up."})]
    answers.append(say(opening, first, *after(first, "two")))
    try:
        say({"role": "user", "content": "x" * 2000})
    except openai.BadRequestError as error:
        assert error.code == "context_length_exceeded"  # noqa: PT017
        return checksum("".join(each.content or "" for each in answers))


def two_turns(row, base_url, api_key):
    client = openai.OpenAI(base_url=base_url, api_key=api_key, http_client=HTTP)
    messages = [{"role": "user", "content": f"Box {row['box']}?"}]
    messages.append(client.chat.completions.create(model="any", messages=messages).choices[0].message)
    messages.append({"role": "tool", "tool_call_id": "1", "content": open_box(row)})
    return checksum(client.chat.completions.create(model="any", messages=messages).choices[0].message.content)


@dataclass(frozen=True)
class TwinConfig:
    data_path: str


class Twin:
    """`two_turns` as a native environment."""

    turn_rules = TurnRules()

    def __init__(self, config: TwinConfig):
        rows = load(Path(config.data_path), lambda row: row.values).items
        self.tasks = [Task(i, f"Box {row['box']}?", meta=row) for i, row in enumerate(rows)]

    def reset(self, task, rng):
        return TwinEpisode(task)


class TwinEpisode:
    def __init__(self, task):
        self.first_prompt = Observation(({"role": "user", "content": task.text},))
        self.results = [ToolResult(ToolStatus.SUCCESS, open_box(task.meta), 0)]

    def step(self, text, token_ids):
        return ToolCall("open_box", self.results.pop) if self.results else End(checksum(text))

    def observe(self, result):
        return Observation(({"role": "tool", "content": result.payload},))


def until_finished(row, base_url, api_key):
    """Ask again while the answer is cut off. Every finished episode earns 1, so only the limit teaches anything."""
    client = openai.OpenAI(base_url=base_url, api_key=api_key, http_client=HTTP)
    messages = [{"role": "system", "content": "Be helpful."}, {"role": "user", "content": row["question"]}]
    while (
        choice := client.chat.completions.create(model="any", messages=messages).choices[0]
    ).finish_reason == "length":
        messages += [choice.message, {"role": "user", "content": "Go on."}]
    return 1
