"""For a table of schemas and calls, an agent gets the arguments that vLLM's own parsers give."""

import itertools
import json

import pytest

from executor.tasks.agents.conversation import reply_of
from executor.tasks.agents.protocols.protocol import read_chat
from executor.testing.tiny_model import make_tiny_model

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("default")]

SIMPLE = ("string", "integer", "number", "boolean", "array", "object", "null")
SCHEMAS = [
    *({"type": each} for each in (*SIMPLE, "int", "bool", "float", "list", "no such type")),
    *({"type": list(pair)} for pair in itertools.combinations(SIMPLE, 2)),
    *({key: [{"type": each}, {"type": "null"}]} for key in ("anyOf", "oneOf") for each in SIMPLE),
    {"allOf": [{"type": "integer"}, {"minimum": 0}]},
    {"anyOf": [{"oneOf": [{"type": "boolean"}]}, {"type": "array", "items": {"type": "string"}}]},
    {"type": "array", "items": {"type": "integer"}},
    {"type": "object", "properties": {"a": {"type": "boolean"}}},
    {"enum": ["1", "a"]},
    {"enum": [1, 2, None]},
    {"description": "a string or anything"},
    {},
]
TEXTS = [
    *(
        "True",
        "false",
        "1",
        "0",
        "007",
        "-3",
        "2.0",
        "2.5",
        "1e3",
        "1e999",
        "nan",
        "null",
        "NULL",
        "None",
        "",
    ),
    *("word", '"quoted"', " two\nlines ", "é <b>", "[1, 2]", '["1"]', "[1,", '{"a": "true"}', "['a']"),
]
VALUES = [True, "False", 3, "3", 2.5, None, "null", [1, "2"], {"a": "true"}, "é <b>"]


def as_xml(text):
    return f"<tool_call>\n<function=f>\n<parameter=x>\n{text}\n</parameter>\n</function>\n</tool_call>"


def as_json(value):
    return f"<tool_call>\n{json.dumps({'name': 'f', 'arguments': {'x': value}})}\n</tool_call>"


@pytest.mark.parametrize(
    ("name", "turns"),
    [("qwen3_coder", list(map(as_xml, TEXTS))), ("hermes", list(map(as_json, VALUES)))],
    ids=["xml", "json"],
)
def test_the_arguments_equal_those_of_vllm(tmp_path, name, turns):
    from transformers import AutoTokenizer
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.tool_parsers import ToolParserManager

    tokenizer, differing = AutoTokenizer.from_pretrained(make_tiny_model(tmp_path / "model")), []
    tokenizer.add_tokens(["<tool_call>", "</tool_call>", "<think>", "</think>"])
    for schema in SCHEMAS:
        function = {"name": "f", "parameters": {"type": "object", "properties": {"x": schema}}}
        body = {
            "messages": [{"role": "user", "content": "?"}],
            "tools": [{"type": "function", "function": function}],
        }
        request = ChatCompletionRequest(**body)
        for turn in turns:
            parser = ToolParserManager.get_tool_parser(name)(tokenizer, request.tools)
            (theirs,) = parser.extract_tool_calls(turn, request).tool_calls
            ((_, ours),) = reply_of(turn, read_chat(body), None).calls
            if repr(json.loads(ours)) != repr(json.loads(theirs.function.arguments)):
                differing.append((schema, turn, ours, theirs.function.arguments))
    assert differing == []
