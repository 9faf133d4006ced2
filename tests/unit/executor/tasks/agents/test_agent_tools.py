"""The endpoint serves every tool that an agent runs itself, with typed arguments and ids that templates accept."""

import json
import re

import pytest

from executor.tasks.agents import session
from executor.tasks.agents.protocols.protocol import ApiError
from executor.tasks.agents.protocols.responses import Responses
from tests.support import fake_run, scripted
from tests.support.agents import call
from tests.support.fake_server import FakeConfig

AGENT = """
import json, urllib.request

def run(row, base_url, api_key):
    def post(body):
        key = {"Authorization": "Bearer " + api_key}
        request = urllib.request.Request(base_url + row["path"], json.dumps(body).encode(), key)
        with urllib.request.urlopen(request) as got:
            return got.read().decode()

    body = json.loads(row["body"])
    seen = post(body)
    open(row["file"], "w").write(seen)
    if results := json.loads(row["results"]):
        if "input" in body:
            calls = json.loads(seen)["output"]
            answers = [result | {"call_id": call["call_id"]} for call, result in zip(calls, results)]
            post(body | {"input": [*body["input"], *calls, *answers]})
        else:
            post(body | {"messages": [*body["messages"], json.loads(seen)["choices"][0]["message"], *results]})
    return 1.0
"""
ASKED = [{"role": "user", "content": "Go."}]


def seen_by_agent(folder, path, body, said, results=(), **fake):
    """Return the text of the agent's first response. A second call, with `results`, must extend the first."""
    (folder / "agent.py").write_text(AGENT)
    row = {
        "path": path,
        "body": json.dumps(body),
        "results": json.dumps(results),
        "file": str(folder / "seen"),
    }
    scripted.write_rows(folder / "rows.jsonl", [row])
    sizes = "total_steps=1", "batch_size=2", "n_samples=2", "max_head_offpolicyness=0"
    lengths = [
        f"{key}=2048"
        for key in ("heterogeneous_rollout.max_model_len", "executor.trainer.max_seq_length_tokens")
    ]
    task = {"kind": "agent", "data_path": "rows.jsonl", "function": "agent.py:run"}
    plan = fake_run.plan_with(folder, task, *sizes, *lengths, "executor.sampling.max_new_tokens=900")
    speaking = scripted.speaking(scripted.in_turns(said, "Done."))
    engines = FakeConfig(max_model_len=2048, **fake)
    run = fake_run.run_fake(folder, given=plan, fake=engines, on_servers=speaking, limit_s=300)
    assert run.steps[0]["agent_calls"] == {"first": 2, "merged": 2 * bool(results), "forked": 0, "retried": 0}
    return (folder / "seen").read_text()


def test_arguments_that_are_written_as_text_get_the_types_of_their_schema(tmp_path):
    optional_list = {"anyOf": [{"type": "array", "items": {"type": "string"}}, {"type": "null"}]}
    wanted = {
        "recursive": ({"type": "boolean"}, "False", False),
        "dry_run": ({"type": "boolean"}, "True", True),
        "paths": (optional_list, '["a.py", "b.py"]', ["a.py", "b.py"]),
        "owner": ({"type": ["string", "null"]}, "null", None),
        "label": ({"type": "string"}, "007", "007"),
        "depth": ({"type": "integer"}, "3", 3),
        "where": ({"$ref": "#/$defs/Place"}, '{"line": 1}', {"line": 1}),
        "loop": ({"$ref": "#/$defs/Loop"}, "7", 7),
    }
    known = {"Place": {"type": "object"}, "Loop": {"anyOf": [{"$ref": "#/$defs/Loop"}, {"const": 7}]}}
    schema = {
        "type": "object",
        "properties": {name: each[0] for name, each in wanted.items()},
        "$defs": known,
    }
    tool = {"type": "function", "function": {"name": "remove", "parameters": schema}}
    said = "".join(f"<parameter={name}>\n{each[1]}\n</parameter>\n" for name, each in wanted.items())
    said = f"<tool_call>\n<function=remove>\n{said}</function>\n</tool_call>"
    seen = json.loads(
        seen_by_agent(tmp_path, "/chat/completions", {"messages": ASKED, "tools": [tool]}, said)
    )
    (found,) = seen["choices"][0]["message"]["tool_calls"]
    assert found["function"]["arguments"] == json.dumps({name: each[2] for name, each in wanted.items()})
    assert re.fullmatch(r"[a-zA-Z0-9]{9}", found["id"])  # As Mistral's templates demand.


def test_the_responses_api_returns_each_call_in_the_form_of_its_tool(tmp_path):
    send = {"type": "function", "name": "send", "parameters": {"type": "object"}}
    tools = [
        {"type": "namespace", "name": "mail", "description": "Mail", "tools": [send]},
        {
            "type": "custom",
            "name": "patch",
            "format": {"type": "grammar", "syntax": "lark", "definition": "x"},
        },
        {"type": "shell"},
        {"type": "apply_patch"},
        {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}},
        {"type": "web_search", "external_web_access": False},
    ]
    removal = {"type": "delete_file", "path": "a"}
    calls = {"mail__send": {"to": "team"}, "patch": {"input": "+ é"}, "shell": {"commands": ["ls"]}}
    calls |= {"apply_patch": removal, "tool_search": {"query": "mail"}}
    said = "".join(
        f"<tool_call>{json.dumps({'name': n, 'arguments': a})}</tool_call>" for n, a in calls.items()
    )
    results = [
        {"type": "function_call_output", "output": "sent"},
        {"type": "custom_tool_call_output", "output": "patched"},
        {"type": "shell_call_output", "output": [{"stdout": "a"}]},
        {"type": "apply_patch_call_output", "status": "completed"},
        {"type": "tool_search_output", "tools": []},
    ]
    seen = json.loads(seen_by_agent(tmp_path, "/responses", {"input": ASKED, "tools": tools}, said, results))
    assert [
        {k: v for k, v in each.items() if k not in ("id", "call_id", "status")} for each in seen["output"]
    ] == [
        {"type": "function_call", "namespace": "mail", "name": "send", "arguments": '{"to": "team"}'},
        {"type": "custom_tool_call", "name": "patch", "input": "+ é"},
        {"type": "shell_call", "action": {"commands": ["ls"]}},
        {"type": "apply_patch_call", "operation": removal},
        {"type": "tool_search_call", "arguments": {"query": "mail"}, "execution": "client"},
    ]


def test_a_tool_that_a_search_has_found_can_be_called():
    found = {"type": "namespace", "name": "mail", "tools": [{"type": "function", "name": "send"}]}
    items = [*ASKED, {"type": "tool_search_output", "call_id": "1", "tools": [found]}]
    chat = Responses().to_chat({"input": items, "tools": [{"type": "tool_search", "execution": "client"}]})
    assert [each["function"]["name"] for each in chat["tools"]] == ["tool_search", "mail__send"]


@pytest.mark.parametrize(
    "tool",
    [
        {"type": "web_search"},
        {"type": "tool_search"},
        {"type": "shell", "environment": {"type": "container_auto"}},
        {"type": "namespace", "name": "a", "tools": [{"type": "file_search"}]},
        {"type": ["function"]},
    ],
)
def test_a_tool_that_the_server_would_run_is_refused(tool):
    with pytest.raises(
        ApiError, match=r"tools\[0\].*type=.* is not supported: only tools that the agent runs"
    ):
        Responses().to_chat({"input": "Go.", "tools": [tool]})


def test_chat_completions_has_custom_tools(tmp_path):
    body = {"messages": ASKED, "tools": [{"type": "custom", "custom": {"name": "patch"}}]}
    results = [{"role": "tool", "content": "patched"}]
    seen = json.loads(seen_by_agent(tmp_path, "/chat/completions", body, call("patch", input="+ a"), results))
    (found,) = seen["choices"][0]["message"]["tool_calls"]
    assert (found["type"], found["custom"]) == ("custom", {"name": "patch", "input": "+ a"})


def test_anthropics_own_tools_have_their_schemas(tmp_path):
    body = {"messages": ASKED, "max_tokens": 900, "tools": [{"type": "bash_20250124", "name": "bash"}]}
    said = "<function=bash><parameter=command>7</parameter><parameter=restart>False</parameter></function>"
    (block,) = json.loads(seen_by_agent(tmp_path, "/messages", body, said))["content"]
    assert (block["name"], block["input"]) == ("bash", {"command": "7", "restart": False})


@pytest.mark.parametrize("path", ["/chat/completions", "/responses", "/messages"])
def test_a_waiting_stream_sends_events(tmp_path, monkeypatch, path):
    monkeypatch.setattr(session, "_KEEP_ALIVE_S", 0)
    body = {"input" if path == "/responses" else "messages": ASKED, "stream": True}
    lines = seen_by_agent(tmp_path, path, body, "Hi").splitlines()
    assert not any(line.startswith(":") for line in lines)
    events = [json.loads(line[6:]) for line in lines if line.startswith("data: {")]
    if path == "/responses":
        assert [each["type"] for each in events[:3]] == ["response.created", *["response.in_progress"] * 2]
        assert [each["sequence_number"] for each in events] == list(range(len(events)))
        assert len({each["response"]["id"] for each in events if "response" in each}) == 1
    elif path == "/messages":
        assert events[0] == {"type": "ping"}
    else:
        assert (events[0]["choices"][0]["delta"], len({each["id"] for each in events})) == ({}, 1)
