"""Support for the custom tools of OpenAI's Chat Completions API. All else in that API needs no translation."""

from typing import Any

from executor.tasks.agents.protocols.apis import Api, Json, field, tool_call
from executor.tasks.agents.protocols.tools import custom_arguments, custom_function, custom_input


class ChatCompletions(Api):
    """Shows custom tools to the model as functions, and returns their calls in their own form."""

    def to_chat(self, body: Json) -> Json:
        """Replace a request's custom tools and their earlier calls with functions."""
        if not _custom_tools(body) or not isinstance(body.get("messages"), list):
            return body
        tools = [
            custom_function(field(each, "custom", dict, at := f"tools[{index}]"), at)
            if _is_custom(each)
            else each
            for index, each in enumerate(body["tools"])
        ]
        return body | {"tools": tools, "messages": list(map(_with_function_calls, body["messages"]))}

    def from_chat(self, body: Json, chat: Json, completion: Json) -> Json:
        """Return the completion with each call of a custom tool in that tool's form."""
        names = {each["custom"]["name"] for each in _custom_tools(body)}

        def own_form(call: Json) -> Json:
            if (name := call["function"]["name"]) not in names:
                return call
            custom = {"name": name, "input": custom_input(call["function"]["arguments"])}
            return {"id": call["id"], "type": "custom", "custom": custom}

        choices = [
            each | {"message": each["message"] | {"tool_calls": list(map(own_form, calls))}}
            if (calls := each["message"].get("tool_calls"))
            else each
            for each in completion["choices"]
        ]
        return completion | {"choices": choices}


def _is_custom(value: Any) -> bool:
    return isinstance(value, dict) and value.get("type") == "custom"


def _custom_tools(body: Json) -> list[Json]:
    return list(filter(_is_custom, tools)) if isinstance(tools := body.get("tools"), list) else []


def _with_function_calls(message: Any) -> Any:
    if not (isinstance(message, dict) and isinstance(calls := message.get("tool_calls"), list)):
        return message
    return message | {"tool_calls": [_as_function_call(each) if _is_custom(each) else each for each in calls]}


def _as_function_call(call: Json) -> Json:
    custom = field(call, "custom", dict, "tool_calls")
    name, text = (field(custom, key, str, "tool_calls.custom") for key in ("name", "input"))
    return tool_call(field(call, "id", str, "tool_calls"), name, custom_arguments(text))
