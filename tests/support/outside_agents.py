"""Agents on the standard library's HTTP client. A row's `do` names the function that plays it.

An agent's failed assertion drops its trajectory, so tests check that nothing was dropped.
"""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

TOOLS = [
    {
        "type": "function",
        "function": {"name": "shell", "parameters": {"properties": {"n": {"type": "integer"}}}},
    }
]


class Client:
    def __init__(self, base_url, api_key):
        self.base_url, self.api_key = base_url, api_key

    def send(self, body, path="/chat/completions", method="POST", **headers):
        connection = http.client.HTTPConnection(urlsplit(self.base_url).netloc, timeout=120)
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, f"/v1{path}", data, {"Authorization": f"Bearer {self.api_key}"} | headers)
        return connection

    def request(self, *arguments, **headers):
        with contextlib.closing(self.send(*arguments, **headers)) as connection:
            response = connection.getresponse()
            text = response.read().decode()
        if response.getheader("Content-Type").startswith("text/event-stream"):
            return response.status, [line[6:] for line in text.splitlines() if line.startswith("data: ")]
        return response.status, json.loads(text)

    def complete(self, *messages, **options):
        status, response = self.request({"model": "any", "messages": messages, **options})
        assert status == 200, response
        return response

    def say(self, *messages, **options):
        return self.complete(*messages, **options)["choices"][0]["message"]


def user(text):
    return {"role": "user", "content": text}


def run(row, base_url, api_key):
    return globals()[row["do"]](Client(base_url, api_key), row)


async def run_async(row, base_url, api_key, bonus):
    return {"reward": run(row, base_url, api_key) + bonus}


def once(client, row):
    return len(client.say(user("hello"))["content"])


def use_tools(client, row):
    messages = [user("call")]
    for result in ("<returncode>0</returncode>", "<returncode>1</returncode> call"):
        messages[-1]["content"] += " call"
        messages.append(answer := client.say(*messages, tools=TOOLS))
        (call,) = answer["tool_calls"]
        assert (answer["content"], call["function"]["name"]) == ("Let me look.", "shell")
        # Many agents decode the arguments and encode them again.
        call["function"]["arguments"] = json.dumps(json.loads(call["function"]["arguments"]), indent=1)
        time.sleep(0.05)
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})
    return len(client.say(*messages, tools=TOOLS)["tool_calls"])


def with_stops_and_limits(client, row):
    """Three calls, the second with two choices. The reward depends on all that the agent is told."""
    messages, told = [user(f"task {row['number']}")], []
    for options in ({}, {"max_tokens": 30, "n": 2}, {"stop": ["</tool_call>", "END"]}):
        options = {"stop": ["END", "\n\n"]} | options
        response = client.complete(*messages, tools=TOOLS, logprobs=True, frequency_penalty=1, **options)
        for choice in response["choices"]:
            calls = [each["function"] for each in choice["message"].get("tool_calls") or ()]
            told += [choice | {"message": choice["message"]["content"]}, calls]
        told.append(response["usage"]["completion_tokens"])
        messages += [choice["message"], user("more")]
    return zlib.crc32(json.dumps(told).encode()) % 2**20


def rewrite(client, row):
    """Five calls in three sequences: a sub-agent, a return to the main line, and dropped thinking."""
    opening = user("a long opening, and then think")
    first = client.say(opening)
    client.say(user("sub-agent"))
    client.say(opening, first, user("back"))
    messages = [opening, {**first, "content": first["content"].partition("</think>")[2]}, user("again")]
    return len(client.say(*messages, client.say(*messages), user("more"))["content"])


def compact_and_delegate(client, row):
    """Three sequences: the main line, to which it returns after a sub-agent, and one after a summary."""
    messages = [user("task " * 20)]
    for text in ("go on", "the sub-agent has answered"):
        messages += [client.say(*messages), user(text)]
        if text != "go on":
            helper = [user("help " * 10)]
            client.say(*helper, client.say(*helper), user("more"))
    client.say(*messages)
    summary = [user("task " * 20 + "summary")]
    return len(client.say(*summary, client.say(*summary), user("finish"))["content"])


def in_parallel(client, row):
    first = client.say(user("hello"))
    with ThreadPoolExecutor(3) as pool:
        answers = list(pool.map(lambda _: client.complete(user("hello"), first, user("same")), range(3)))
    assert len({each["id"] for each in answers}) == 3
    return 1


def _hang_up(client, row, text):
    """The test's engine holds this call's turn until the file `gone` exists."""
    folder, text = Path(row["folder"]), f"{text} hold {os.getpid()}"
    with contextlib.closing(client.send({"messages": [user(text)]})):
        while not (folder / f"held-{os.getpid()}").exists():
            time.sleep(0.01)
    client.request(None, "/models", "GET")  # The endpoint has seen the hang-up by now.
    client.request(None, "/models", "GET")
    (folder / f"gone-{os.getpid()}").touch()
    return {"messages": [user(text)]}


def retry(client, row):
    body = _hang_up(client, row, "retried")
    status, answer = client.request(body)
    assert status == 200
    assert client.request(body, X_Stainless_Retry_Count="1")[1] == answer
    return 1


def give_up(client, row):
    _hang_up(client, row, "abandoned")
    return once(client, row)


def retry_in_parallel(client, row):
    """Four equal calls time out while the first is generated, and each is sent again."""
    body = {"messages": [user(f"equal hold {os.getpid()}")]}
    with contextlib.ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(contextlib.closing(client.send(body)))
        while not (Path(row["folder"]) / f"held-{os.getpid()}").exists():
            time.sleep(0.01)
    for _ in range(2):
        client.request(None, "/models", "GET")
    (Path(row["folder"]) / f"gone-{os.getpid()}").touch()
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda _: client.request(body, X_Stainless_Retry_Count="1")[1], range(4)))
    assert len({each["id"] for each in answers}) == 4
    return 1


def loop_if_odd(client, row):
    messages = [user("hello")]
    while row.get("loops", (answer := client.say(*messages))["content"].endswith("!")):
        messages += [answer, user("go on " * 20)]
    return 1


def with_options(client, row):
    client.say(user("hello"), **row["options"])
    return 1


def add_a_title(client, row):
    client.say(user("hello"))
    client.say(user("Give this chat a title"), max_tokens=3)
    return 1


def think_then_ask(client, row):
    client.say(user("think"))
    return once(client, row)


def extend_and_fork(client, row):
    first = client.say(user("a"), max_tokens=4)
    client.say(user("a"), first, user("b"), max_tokens=4)
    client.say(user("c"), max_tokens=4)
    return os.getpid() % 7


def use_the_protocol(client, row):
    assert client.request(None, "/models", "GET")[1]["data"][0]["id"] == "policy"
    cut = client.complete(user("hello"), max_completion_tokens=3, temperature=0, seed=1, top_p=1)
    assert (cut["choices"][0]["message"]["content"], cut["choices"][0]["finish_reason"]) == ("Hi,", "length")
    assert [cut["usage"][f"{name}_tokens"] for name in ("prompt", "completion", "total")] == [23, 3, 26]
    stopped = client.say(user([{"type": "text", "text": "hello"}]), stop=", ")
    assert stopped["content"] == "Hi"
    assert "tool_calls" not in client.say(user("call"), tools=TOOLS, tool_choice="none")
    body = {
        "messages": [user("call")],
        "tools": TOOLS,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    *events, done = client.request(body)[1]
    text, call, end, usage = map(json.loads, events)
    assert done == "[DONE]"
    assert text["choices"][0]["delta"] == {"role": "assistant", "content": "Let me look."}
    assert call["choices"][0]["delta"]["tool_calls"][0]["function"] == {
        "name": "shell",
        "arguments": '{"n": 1}',
    }
    assert (end["choices"][0]["finish_reason"], usage["choices"]) == ("tool_calls", [])
    assert client.request({"reward": 0.5}, "/reward") == (200, {"reward": 0.5})


def send_bad_input(client, row):
    good, image = {"messages": [user("hello")]}, [{"type": "image_url", "image_url": {"url": "x"}}]
    for arguments, status, code, param in [
        ((b"{",), 400, None, None),
        ((b"[" * 5000,), 400, None, None),
        (({"messages": []},), 400, "invalid_value", "messages"),
        (({"messages": [{"role": ["user"]}]},), 400, "invalid_value", "messages[0]"),
        (({"messages": [user(image)]},), 400, None, "messages[0].content"),
        (({"messages": [user(None)]},), 400, None, "messages[0].content"),
        ((good | {"n": 0},), 400, "invalid_value", "n"),
        ((good | {"n": 3},), 400, "max_calls_exceeded", None),
        ((good | {"top_logprobs": 2},), 400, "unsupported_value", "top_logprobs"),
        ((good | {"max_tokens": 0},), 400, "invalid_value", "max_tokens"),
        ((good | {"stop": [""]},), 400, "invalid_value", "stop"),
        ((good | {"tools": [{"type": "web_search"}]},), 400, "invalid_value", "tools"),
        (({"messages": [user("x" * 600)]},), 400, "context_length_exceeded", "messages"),
        (({"messages": [user("x" * 90_000)]},), 400, "context_length_exceeded", "messages"),
        ((iter([b"x" * 60_000] * 2),), 413, "request_too_large", None),
        ((good, "/completions"), 404, "unknown_url", None),
        (({"reward": "1"}, "/reward"), 400, None, "reward"),
    ]:
        found, body = client.request(*arguments)
        assert (found, body["error"]["code"], body["error"]["param"]) == (status, code, param), body
    assert client.request(b"", Content_Length="1000000000")[0] == 413  # The body is not waited for.
    assert Client(client.base_url, "sk-other").request(good)[1]["error"]["code"] == "invalid_api_key"
    client.say(user("half a pair: \ud83d"))
    client.say(user("hello"))
    assert client.request(good)[1]["error"]["code"] == "max_calls_exceeded"
    return 1


def leave_things(client, row):
    """Start a thread, and a process that leaves its session and ignores SIGTERM. Note them with the key."""
    folder = Path(row["folder"])
    for path in folder.glob("ended-*"):
        assert Client(client.base_url, path.name[6:]).request(None, "/models", "GET")[0] == 401
    assert "LIBRA_RUN_SECRET" not in os.environ
    threading.Thread(target=time.sleep, args=(600,)).start()
    child = subprocess.Popen(["sh", "-c", "trap '' TERM; exec sleep 600"], start_new_session=True)
    facts = {"pids": [os.getppid(), os.getpid(), child.pid], "key": client.api_key, "url": client.base_url}
    facts["node"] = os.environ.get("NODE") or os.environ.get("SLURMD_NODENAME", "")
    name = f"{facts['node']}{os.getpid()}"  # Each host counts its process IDs by itself.
    (folder / f".{name}").write_text(json.dumps(facts))
    (folder / f".{name}").rename(folder / f"agent-{name}")
    reward = once(client, row)
    time.sleep(600 if row.get("hangs_on") == facts["node"] else row.get("sleep_s", 0))
    return reward


def crash(client, row):
    once(client, row)
    raise KeyError("no such thing")


def die(client, row):
    once(client, row)
    os.kill(os.getpid(), signal.SIGKILL)


def hang(client, row):
    once(client, row)
    time.sleep(600)


def hang_at_once(client, row):
    time.sleep(600)


def forget(client, row):
    once(client, row)


def give_nan(client, row):
    return once(client, row) * float("nan")


def never_call(client, row):
    return 1


if __name__ == "__main__":
    given = json.load(sys.stdin)
    own = Client(os.environ["OPENAI_BASE_URL"], os.environ["OPENAI_API_KEY"])
    score = max(once(own, given) for _ in range(given.get("calls", 1)))
    if given["do"] == "post":
        own.request({"reward": score}, "/reward")
    print(json.dumps({"reward": score} if given["do"] == "print" else 7))
