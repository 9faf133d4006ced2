"""An agent that does what its row's seed says, and writes down which answers it has received.

Every answer has a serial number, as in `#12#`. The row's `ending` names the method that ends the episode.
"""

import contextlib
import json
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.outside_agents import TOOLS, Client, user

MOVES = ("extend", "split_thought", "drop_thought", "fork", "summarise", "use_tool", "choose", "prefill")
MOVES += ("in_parallel", "retry", "give_up", "overflow_and_recover", "cut_short", "stream")
LIMITS = ("context", "body", "tokens", "calls", "turns", "tool_call", "unknown_tool")
FAULTS = ("lost_sandbox", "lost_sandbox_at_a_limit")


class MaxTurnsExceeded(Exception):
    pass


class EnvironmentFailed(Exception):
    pass


class RandomAgent:
    def __init__(self, client, row):
        self.client, self.rng, self.folder = client, random.Random(row["seed"]), Path(row["folder"])
        self.history, self.num_asked, self.is_replay = [], 0, False

    def question(self, text="question"):
        self.num_asked += 1
        return user(f"{text} {os.getpid()}x{self.num_asked}")

    def ask(self, messages, retry=0, **options):
        body = {"messages": messages, "tools": TOOLS, **options}
        status, response = self.client.request(body, X_Stainless_Retry_Count=str(retry))
        assert status == 200, response
        asked = next(each["content"] for each in reversed(messages) if each["role"] != "assistant")
        serials = re.findall(r"#(\d+)#", json.dumps(response))
        if self.num_asked == 1:  # A replay begins with an answer that was received before.
            self.is_replay = (first := self.folder / f"first-{serials[0]}").exists()
            first.touch()
        with (self.folder / f"received-{os.getpid()}").open("a") as out:
            out.writelines(f"{serial} {asked}\n" for serial in serials if not self.is_replay)
        return response if options.get("stream") else [choice["message"] for choice in response["choices"]]

    def extend(self, text="question", **options):
        self.history.append(self.question(text))
        self.history.append(self.rng.choice(self.ask(self.history, **options)))
        return self.history[-1]

    def split_thought(self):
        answer = self.extend()
        thought, _, answer["content"] = answer["content"].removeprefix("<think>").partition("</think>")
        answer["reasoning_content"] = thought

    def drop_thought(self):
        answer = self.extend()
        answer["content"] = answer["content"].partition("</think>")[2]

    def fork(self):
        self.history = self.history[: 2 * self.rng.randrange(len(self.history) // 2 + 1)]
        self.extend()

    def summarise(self):
        self.history = []
        self.extend("summary")

    def use_tool(self):
        (call,) = self.extend("call")["tool_calls"]
        self.history.append({**self.question("result"), "role": "tool", "tool_call_id": call["id"]})
        self.history += self.ask(self.history)

    def choose(self):
        self.extend(n=3)

    def prefill(self):
        self.history.append(self.question())
        (rest,) = self.ask(
            [*self.history, {"role": "assistant", "content": "So"}], continue_final_message=True
        )
        self.history.append(rest | {"content": "So" + rest["content"]})

    def stream(self):
        self.ask([*self.history, self.question()], stream=True, n=2)

    def in_parallel(self, retry=0, messages=None):
        messages = messages or [*self.history, self.question()]
        with ThreadPoolExecutor(3) as pool:
            answers = list(pool.map(lambda _: self.ask(messages, retry), range(3)))
        self.history = messages + self.rng.choice(answers)

    def hang_up(self):
        """Send one call three times, and hang up while the engine holds the first."""
        messages = [*self.history, self.question("hold")]
        if self.is_replay:  # No engine takes part.
            return messages
        name, body = messages[-1]["content"].split()[1], {"messages": messages, "tools": TOOLS}
        with contextlib.ExitStack() as stack:
            for _ in range(3):
                stack.enter_context(contextlib.closing(self.client.send(body)))
            while not (self.folder / f"held-{name}").exists():
                time.sleep(0.005)
        for _ in range(2):  # The endpoint has seen the hang-ups after these.
            self.client.request(None, "/models", "GET")
        (self.folder / f"gone-{name}").touch()
        return messages

    def retry(self):
        self.in_parallel(1, self.hang_up())

    def give_up(self):
        self.hang_up()

    def overflow_and_recover(self):
        assert self.client.request({"messages": [*self.history, user("7" * 3000)], "tools": TOOLS})[0] == 400
        self.summarise()

    def cut_short(self):
        self.extend(max_tokens=12)

    def context(self):
        while True:
            self.extend("7" * 600)

    def body(self):
        self.extend("7" * 200_000)

    def tokens(self):
        assert self.extend("ramble")["content"].endswith("done")

    def calls(self):
        while True:
            self.ask([self.question()], n=8)

    def turns(self):
        raise MaxTurnsExceeded

    def tool_call(self):
        return self.extend("garble")["tool_calls"]

    def unknown_tool(self):
        return {"shell": print}[self.extend("invent")["tool_calls"][0]["function"]["name"]]

    def lost_sandbox(self):
        raise EnvironmentFailed("the sandbox is down")

    def lost_sandbox_at_a_limit(self):
        self.extend("ramble")
        self.lost_sandbox()


def run(row, base_url, api_key):
    agent = RandomAgent(Client(base_url, api_key), row)
    for name in ("extend", *row["moves"], *filter(None, [row["ending"]])):
        getattr(agent, name)()
    return row["reward"]
