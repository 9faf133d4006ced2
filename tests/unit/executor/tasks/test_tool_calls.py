"""Tool calls in what a model wrote: every way to write one, and that nothing it writes is an error."""

import asyncio
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from executor.tasks.environments.base import ParsedCall
from executor.tasks.prompts.tool_calls import (
    HALF_CALL,
    MAX_CALLS,
    BadCall,
    Call,
    Parameter,
    Tool,
    in_order,
    read_calls,
    tool_messages,
)
from executor.tasks.tools.result import ToolResult
from libra.core.ids import ToolStatus

SEARCH = Tool("search", "Find pages.", {"query": Parameter("words")})
VIEW = Tool(
    "view",
    "Show a file.",
    {
        "path": Parameter("which"),
        "first": Parameter("line", "integer", required=False),
        "lines": Parameter("from and to", "array", required=False),
        "numbered": Parameter("with numbers", "boolean", required=False),
        "share": Parameter("how much", "number", required=False),
    },
)
TOOLS = (SEARCH, VIEW)
FOUND = Call("search", {"query": "who?"})


def first_call(*arguments):
    return next(iter(read_calls(*arguments)), None)


def tagged(call):
    return f"<tool_call>\n{json.dumps(call)}\n</tool_call>"


GOOD = {"name": "search", "arguments": {"query": "who?"}}


@pytest.mark.parametrize(
    ("text", "call"),
    [
        (tagged(GOOD), FOUND),
        (f"I look it up. {tagged(GOOD)} and then", FOUND),
        (tagged(GOOD).removesuffix("</tool_call>"), FOUND),
        (tagged({"name": "search", "parameters": {"query": "who?"}}), FOUND),
        (tagged({"name": "search", "arguments": json.dumps({"query": "who?"})}), FOUND),
        (json.dumps(GOOD), FOUND),
        ("<search> who? </search>", FOUND),
        ("<search>who?", HALF_CALL),
        ("<function=search><parameter=query>who?</parameter>", HALF_CALL),
        ("<function=search>\n<parameter=query>\nwho?\n</parameter>\n</function>", FOUND),
        ("<tool_call><function=search><parameter=query>who?</parameter></function></tool_call>", FOUND),
        ("<think>perhaps <search>this</search></think><search>who?</search>", FOUND),
        ("<search>this</search> was thought of</think><search>who?</search>", FOUND),
        ("<search>who?</search><view>a.py</view>", FOUND),
        ("<view>a.py</view><search>who?</search>", Call("view", {"path": "a.py"})),
        (
            "<function=view><parameter=path>a</parameter><parameter=first>3</parameter>"
            "<parameter=lines>[1, 2]</parameter><parameter=numbered>true</parameter>"
            "<parameter=share>0.5</parameter></function>",
            Call("view", {"path": "a", "first": 3, "lines": [1, 2], "numbered": True, "share": 0.5}),
        ),
    ],
)
def test_a_call_is_read_however_the_model_was_taught_to_write_it(text, call):
    assert first_call(text, TOOLS) == call


@pytest.mark.parametrize(
    "text",
    [
        "",
        "The answer is 4.",
        '{"answer": 4}',
        "{4}",
        "<think><search>who?</search>",
        "<searching>",
        "[1]",
        "{" * 9999,
    ],
)
def test_what_calls_nothing_is_no_call(text):
    assert first_call(text, TOOLS) is None


@pytest.mark.parametrize(
    ("text", "name", "reason"),
    [
        ("<tool_call>search who</tool_call>", "invalid", "no JSON"),
        ("<tool_call>" + "[" * 100_000, "invalid", "no JSON"),
        (tagged([]), "invalid", "name and arguments"),
        (tagged({"name": "browse"}), "invalid", "no tool 'browse'; there is search, view"),
        (tagged({"name": "search"}), "search", "needs query"),
        (tagged({"name": "search", "arguments": "who?"}), "search", "no JSON object"),
        (tagged({"name": "search", "arguments": {"query": 7}}), "search", "query must be of type string"),
        (tagged({"name": "search", "arguments": {"q": "who?"}}), "search", "no parameter 'q'"),
        (tagged({"name": "view", "arguments": {"path": "a", "first": True}}), "view", "type integer"),
        (tagged({"name": "view", "arguments": {"path": "a", "first": "9" * 9999}}), "view", "type integer"),
    ],
)
def test_a_call_that_cannot_be_carried_out_fails_and_says_why(text, name, reason):
    bad = first_call(text, TOOLS)
    assert isinstance(bad, BadCall)
    assert bad.name == name
    assert reason in bad.reason
    call = in_order(read_calls(text, TOOLS), lambda call: pytest.fail("it is not carried out"))
    result = asyncio.run(call.call())
    assert (call.name, result.status) == (name, ToolStatus.FAILURE)
    assert reason in result.payload


TAGS = [
    "<tool_call>",
    "</tool_call>",
    "<function=",
    "<parameter=path>",
    "</parameter>",
    "<search>",
    "<think>",
]
PIECES = [*TAGS, "</think>", "view>", "{", "}", '"name"', ":", '"search"', '"arguments"', ",", "1e999", "\n"]


@given(st.lists(st.one_of(st.sampled_from(PIECES), st.text(max_size=5)), max_size=20).map("".join))
def test_nothing_that_a_model_writes_is_an_error(text):
    assert first_call(text, TOOLS) is None or isinstance(first_call(text, TOOLS), Call | BadCall)


def test_a_good_call_is_carried_out_with_its_arguments():
    async def run(call):
        return ToolResult(ToolStatus.SUCCESS, call.arguments["query"], 0.1)

    call = in_order(read_calls("<search>who?</search>", TOOLS), run)
    assert asyncio.run(call.call()).payload == "who?"
    assert read_calls("4", TOOLS) == []


def test_a_tool_is_described_as_openai_does():
    function = VIEW.schema["function"]
    assert function["name"] == "view"
    assert function["parameters"]["required"] == ["path"]
    assert function["parameters"]["properties"]["first"] == {"type": "integer", "description": "line"}


@pytest.mark.parametrize(
    "one",
    [tagged(GOOD), "<function=search><parameter=query>who?</parameter></function>", "<search>who?</search>"],
)
def test_every_call_of_a_turn_is_read_up_to_a_limit(one):
    assert read_calls(f"{one}\nand\n{one} Then I may use <view> too.", TOOLS) == [FOUND] * 2
    *run, notice = read_calls(one * 100, TOOLS)
    assert (run, notice.reason) == ([FOUND] * MAX_CALLS, "only the first 8 calls of a turn are run")


def test_each_call_is_answered_by_its_own_message():
    async def run(call):
        if call.arguments["query"] == "break":
            raise ValueError("odd")
        return ToolResult(ToolStatus.SUCCESS, call.arguments["query"], 1.0)

    later = [
        ParsedCall("nothing", "{}"),
        *(ParsedCall("search", json.dumps({"query": q})) for q in ("break", "b")),
    ]
    result = asyncio.run(
        in_order(read_calls("", TOOLS, ParsedCall("search", '{"query": "a"}', tuple(later))), run).call()
    )
    assert result.status is ToolStatus.FAILURE
    assert [message.content for message in tool_messages(result).messages] == [
        "a",
        "[no call of a tool: there is no tool 'nothing'; there is search, view]",
        "[search failed: ValueError: odd]",
        "b",
    ]


TAGS = ["<think>", "</think>", "<tool_call>", "</tool_call>", "<function=view>", "</function>", "<view>", "x"]


@given(
    st.lists(st.sampled_from(TAGS), min_size=1, max_size=4).map("".join),
    st.sampled_from(["", "a</think>", "<think>a</think>"]),
)
def test_tags_inside_an_argument_are_part_of_its_value(value, thought):
    as_json = json.dumps({"name": "search", "arguments": {"query": value}})
    as_xml = f"<function=search>\n<parameter=query>\n{value}\n</parameter>\n</function>"
    calls = [f"<tool_call>\n{as_json}\n</tool_call>", as_json, f"<search>{value}</search>"]
    if "<function=" not in value.partition("</think>")[2]:  # That is how a call after a thought looks.
        calls += [as_xml, f"<tool_call>\n{as_xml}\n</tool_call>"]
    for call in calls:
        assert read_calls(thought + call, (SEARCH, VIEW)) == [Call("search", {"query": value})]


@pytest.mark.parametrize(
    "draft", ["I will use <search>", '<tool_call>{"name": "', "<search>a</search>", "<parameter=query>"]
)
def test_a_call_that_an_opened_thought_mentions_hides_nothing(draft):
    for call in ("<search>b</search>", "<function=search><parameter=query>b</parameter></function>"):
        assert read_calls(f"{draft}</think>{call}", (SEARCH,)) == [Call("search", {"query": "b"})]
