"""Agent logs: their formats, the tools that they call, and which calls failed."""

import json

import pytest

from tests.unit.libra.workloads.test_formats import four_characters_a_token, lines, play, rollout, said, tools  # noqa: F401


@pytest.fixture
def read(request):
    return request.getfixturevalue("play")


def one_call(call, reply):
    return lines(
        {"messages": [said("user", "Go."), said("assistant", call), reply, said("assistant", "Done.")]}
    )


@pytest.mark.parametrize(
    ("call", "tool"),
    [
        ('<tool_call>{"arguments": {"name": "x"}, "name": "search"}</tool_call>', "search"),
        ("Next.\n<function=search>\n<parameter=q>a</parameter>\n</function>", "search"),
        ("<tool_call>\n<function=search></function></tool_call>", "search"),
        ('{"name": "search", "parameters": {}}', "search"),
        ("<think><function=view></think><search>a</search>", "search"),
        ('[TOOL_CALLS][{"name": "search", "arguments": {}}]', "search"),
        ('{"name": "Ann"}', "user_reply"),
        ("It is <b>red</b>", "user_reply"),
    ],
)
def test_call_formats(read, call, tool):
    assert tools(read(one_call(call, said("user", "Fine.")))[0]) == [tool, "none"]


@pytest.mark.parametrize(
    ("reply", "failed"),
    [
        (said("tool", '{"returncode": 127, "output": ""}'), 1),
        (said("tool", '{"returncode": 0, "output": "Error"}'), 0),
        (said("tool", "fine", extra={"returncode": 2}), 1),
        (said("tool", "Error: is what the file says", extra={"returncode": 0}), 0),
        (said("user", [{"type": "tool_result", "content": "Errors: 0", "is_error": False}]), 0),
        (said("user", "OBSERVATION:\nTraceback (most recent call last):"), 1),
        (said("user", "<tool_response>\nError: no file</tool_response>"), 1),
        (said("tool", "ls: no\n[The command completed with exit code 2.]"), 1),
        (said("tool", '{"error": "no such order"}'), 1),
        (said("tool", '{"error": null, "status": "cancelled"}'), 0),
    ],
)
def test_fields_decide_a_failure_before_text_does(read, reply, failed):
    chunk, notes = read(one_call("<function=bash></function>", reply))
    assert chunk.tool_status[0] == failed
    assert ("no failure was recognised in 1 tool calls" in notes) == (not failed)


def test_a_log_without_calls_has_a_note(read):
    assert "no tool call was recognised" in read(one_call("ACTION ls", said("user", "a.py")))[1]


def test_search_results_in_a_dump_are_not_generated(read):
    result = f"\n\n<information>{'x' * 3969}</information>\n\n"
    chunk, _ = read(
        lines(
            rollout(f"<search>who</search>{result}<answer>Ann</answer>", 1),
            rollout("<b>a</b><result>5</result>", 0),
        )
    )
    assert (tools(chunk), chunk.output_tokens.tolist()[:2]) == (["search", "none", "none"], [5, 5])
    assert chunk.payload_tokens.tolist() == [1000, 0, 0]


def test_rows_that_repeat_their_history_are_one_turn_each(read):
    rows, history = [], [said("assistant", "demo")]
    for number in range(3):
        history = [*history, said("user", "q" * 40)]
        rows += [
            {"session_id": name, "timestamp": 2000 * number, "output_length": 100, "messages": history}
            for name in "ab"
        ]
        history = [*history, said("assistant", "yes")]
    chunk, _ = read(lines(*rows))
    assert (chunk.source_id, chunk.output_tokens.tolist()) == (("a", "b"), [100] * 6)
    assert (chunk.prompt_tokens.tolist()[:3], chunk.tool_latency_s.tolist()[:3]) == (
        [11, 121, 231],
        [2, 2, 0],
    )


def test_a_gateway_s_requests_are_joined_without_ids(read):
    def row(messages, reply, prompt):
        usage = {"prompt_tokens": prompt, "completion_tokens": 7}
        return {"messages": messages, "response": {"choices": [{"message": reply}], "usage": usage}}

    first, call = [said("user", "Go.")], said("assistant", None, tool_calls=[{"function": {"name": "ls"}}])
    chunk, _ = read(
        lines(row(first, call, 10), row([*first, call, said("tool", "Error")], said("assistant", "No."), 30))
    )
    assert (tools(chunk), chunk.prompt_tokens.tolist(), chunk.tool_status.tolist()) == (
        ["ls", "none"],
        [10, 30],
        [1, 0],
    )


def test_claude_code_logs_a_response_as_several_lines(read):
    def entry(number, role, part, second, **message):
        stamp = f"2025-01-01T00:00:{second:02}Z"
        body = {"role": role, "content": [part], **message}
        return {"type": role, "sessionId": "s", "uuid": str(number), "timestamp": stamp, "message": body}

    def response(number, name, part, prompt, output):
        usage = {"input_tokens": 4, "cache_read_input_tokens": prompt - 4, "output_tokens": output}
        return entry(number, "assistant", part, number, id=name, usage=usage)

    text = {"type": "text", "text": "So."}
    chunk, _ = read(
        lines(
            {"type": "summary", "summary": "A fix", "leafUuid": "7"},
            entry(1, "user", text, 0),
            response(2, "a", text, 1000, 3),
            response(3, "a", {"type": "tool_use", "name": "Bash", "input": {}}, 1000, 500),
            response(4, "c", text, 90, 9) | {"isSidechain": True, "agentId": "helper"},
            entry(5, "user", {"type": "tool_result", "content": "no", "is_error": True}, 8),
            *[response(6, "b", text, 1600, 300)] * 2,
            entry(7, "assistant", text, 9, model="<synthetic>"),
        )
    )
    assert (chunk.source_id, tools(chunk)) == (("s", "s/helper"), ["Bash", "none", "none"])
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([1000, 1600, 90], [500, 300, 9])
    assert (chunk.tool_status[0], chunk.tool_latency_s[0], chunk.payload_tokens[0]) == (1, 5, 100)


def test_a_folder_of_atif_trajectories(read, tmp_path):
    call = {
        "tool_calls": [{"function_name": "bash", "arguments": {}}],
        "observation": {"results": [{"content": "Error"}]},
    }
    steps = [
        {"source": "user", "message": "Go."},
        {
            "source": "agent",
            "message": "",
            "metrics": {"prompt_tokens": 520, "completion_tokens": 80},
            **call,
        },
        {"source": "agent", "message": "Done.", "metrics": {"prompt_tokens": 700, "completion_tokens": 44}},
    ]
    (tmp_path / "trace/trial/agent").mkdir(parents=True)
    (tmp_path / "trace/result.json").write_text("{}")
    record = {"schema_version": "ATIF-v1.4", "session_id": "s", "steps": steps}
    (tmp_path / "trace/trial/agent/trajectory.json").write_text(json.dumps(record, indent=2))
    chunk, _ = read(None)
    assert (chunk.source_id, tools(chunk), chunk.tool_status.tolist()) == (("s",), ["bash", "none"], [1, 0])
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([520, 700], [80, 44])


PROMPT = [said("user", "x" * 20), said("assistant", "demo"), said("user", "x" * 16)]
ITEMS = [
    {"type": "reasoning", "summary": [{"type": "summary_text", "text": "r" * 8}]},
    {"type": "function_call", "name": "find", "arguments": '{"a": 1}'},
    {"type": "function_call_output", "output": "[21, 49]"},
    {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "z" * 12}]},
]


@pytest.mark.parametrize(
    "record",
    [
        {"responses_create_params": {"input": PROMPT}, "response": {"output": ITEMS}},
        {"responses_create_params": json.dumps({"input": PROMPT}), "response": json.dumps({"output": ITEMS})},
        {"input": "x" * 40, "output": ITEMS},
        {"messages": [said("user", "x" * 40), *ITEMS]},
    ],
)
def test_items_of_the_responses_api(read, record):
    chunk, _ = read(lines(record | {"reward": 0.5}))
    assert (tools(chunk), chunk.reward.tolist()) == (["find", "none"], [0.5])
    assert (chunk.prompt_tokens.tolist(), chunk.output_tokens.tolist()) == ([10, 17], [5, 3])
