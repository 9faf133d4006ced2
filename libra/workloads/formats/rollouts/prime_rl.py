"""A reader for prime-rl's `rollouts/step_N/train/all/traces.jsonl`.

Each line is a `verifiers` episode with one trace per agent.
"""

from dataclasses import replace
from math import inf, nan
from typing import Any, Final

from libra.core.findings import Finding
from libra.system.tables.names import items_of, value_at
from libra.workloads.formats.messages import BadMessage, Message, Turn, parse_messages, text_of, turns_of
from libra.workloads.formats.rollouts.record import Rollout, count_of, identity_of, spans_of_mask
from libra.workloads.formats.rollouts.text import Texts
from libra.workloads.formats.tokens import TokenCounter

NAME: Final = "dump of prime-rl"
KEYS: Final = ("task", "traces")
ALSO_READ: Final = ("id", "group", "run")
HAS_BATCHES: Final = False

_STAGES_BEFORE_AGENT: Final = ("boot", "setup")
_STAGES_AFTER_AGENT: Final = ("finalize", "scoring")
"""The `timing` stages that follow the agent's run; `_STAGES_BEFORE_AGENT` lists those that precede it
(verifiers/v1/trace.py at a60a606).
"""


def read(record: Any, texts: Texts) -> Rollout:
    """Parse a prime-rl episode into one rollout with the turns of all trainable agents.

    Raises:
        BadMessage: If the record is malformed.
    """
    traces = _trained_traces(record)
    turns: list[Turn] = []
    is_counted = True
    for number, trace in enumerate(traces):
        messages, contexts = _messages(trace)
        has_counts = all(each.usage for each in messages if each.role == "assistant")
        own = _turns_by_branch(trace, messages, contexts, None if has_counts else texts.counter)
        turns += [each._replace(agent=f"{number}.{each.agent}") for each in _with_call_times(own, trace)]
        is_counted &= has_counts
    if len({each.agent for each in turns}) == 1:
        turns = [each._replace(agent=None, call_start_s=None, call_end_s=None) for each in turns]
    return Rollout(
        turns,
        is_counted,
        name=text_of(value_at(record, "id")),
        prompt=text_of(value_at(record, "task.key")) or identity_of(value_at(record, "task")),
        group=text_of(value_at(record, "group.id")),
        reward=_reward(traces[-1]) if traces else None,
    )


def add_times(rollout: Rollout, record: Any) -> None:
    """Add the record's sandbox startup and scoring durations to the rollout, using NaN if unknown."""
    traces = _trained_traces(record)
    if not any(value_at(each, "timing") for each in traces):
        rollout.remarks += (
            Finding.note("no_timing", "rollouts have no timing of their starts and their scoring"),
        )
        return
    rollout.start_s, num_turns = 0.0, 0
    for trace in traces:
        before_s = _seconds(trace, _STAGES_BEFORE_AGENT)
        if not num_turns:
            rollout.start_s += before_s
        elif any(each.call_start_s is None for each in rollout.turns):
            # A later agent's sandbox starts between two turns. The calls' own times would include that.
            _add_latency(rollout, num_turns - 1, before_s)
        num_turns += sum(bool(value_at(node, "sampled")) for node in items_of(value_at(trace, "nodes")))
        if num_turns:
            _add_latency(rollout, num_turns - 1, _seconds(trace, _STAGES_AFTER_AGENT))


def _add_latency(rollout: Rollout, index: int, seconds: float) -> None:
    index = min(index, len(rollout.turns) - 1)
    turn = rollout.turns[index]
    rollout.turns[index] = turn._replace(tool_latency_s=(turn.tool_latency_s or 0.0) + seconds)


def _seconds(trace: Any, spans: tuple[str, ...]) -> float:
    """Return the total duration of the given timing stages, or the first negative or NaN duration."""
    total_s = 0.0
    for span in spans:
        start_s, end_s = (value_at(trace, f"timing.{span}.{key}") for key in ("start", "end"))
        if not (start_s or end_s):  # That stage did not run.
            continue
        are_known = all(isinstance(each, int | float) for each in (start_s, end_s)) and start_s and end_s
        span_s = end_s - start_s if are_known else nan
        if not span_s >= 0:
            return span_s
        total_s += span_s
    return total_s


def _trained_traces(record: Any) -> list[Any]:
    traces = items_of(value_at(record, "traces"))
    return [each for each in traces if value_at(each, "agent.trainable") is not False]


def _messages(trace: Any) -> tuple[list[Message], list[int]]:
    """Return an agent's logged messages, and the context length at the end of each.

    Assistant messages that were not sampled are relabeled as `user`.
    """
    nodes = items_of(value_at(trace, "nodes"))
    calls = _calls(trace)
    messages = parse_messages([value_at(node, "message") for node in nodes])
    contexts: list[int] = []
    for index, node in enumerate(nodes):
        parent = value_at(node, "parent")
        if parent is not None and parent not in range(index):
            raise BadMessage(f"node {index} has the parent {parent!s:.40}, which is no earlier node")
        before = 0 if parent is None else contexts[int(parent)]
        contexts.append(before + len(items_of(value_at(node, "token_ids"))))
        if value_at(node, "sampled"):
            spans = spans_of_mask(items_of(value_at(node, "mask")))
            generated = sum(size for is_sampled, size in spans if is_sampled)
            usage = (contexts[-1] - generated, generated) if generated else _usage(calls.get(index))
            messages[index] = replace(messages[index], usage=usage)
        elif messages[index].role == "assistant":
            messages[index] = replace(messages[index], role="user")
    return messages, contexts


def _turns_by_branch(
    trace: Any, messages: list[Message], contexts: list[int], counter: TokenCounter | None
) -> list[Turn]:
    """Return a prime-rl trace's turns, with each turn's `agent` set to its branch of the message tree.

    prime-rl trains one sequence for each branch. Nodes that name no parents are one branch.
    """
    nodes = items_of(value_at(trace, "nodes"))
    turns = [each._replace(agent="") for each in turns_of(messages, counter)]
    parents = [None if (parent := value_at(node, "parent")) is None else int(parent) for node in nodes]
    if all(parent is None for parent in parents) or parents[1:] == list(range(len(nodes) - 1)):
        return turns
    sampled = [index for index, message in enumerate(messages) if message.role == "assistant"]
    sizes = counter.count([each.text for each in messages]) if counter else []
    branches: dict[int, str] = {}  # By the last sampled node of each branch.
    previous: set[int] = set()
    for number, node in enumerate(sampled):
        path = [node]
        while (parent := parents[path[-1]]) is not None:
            path.append(parent)
        last = next((each for each in path[1:] if messages[each].role == "assistant"), -1)
        turn = turns[number]._replace(agent=branches.pop(last, str(node)))
        if counter:
            turn = turn._replace(prompt_tokens=max(1, round(sum(sizes[each] for each in path[1:]))))
        if turn.agent == str(node) and contexts[node]:
            turn = turn._replace(shared_tokens=next((contexts[each] for each in path if each in previous), 0))
        turns[number], branches[node], previous = turn, str(turn.agent), set(path)
    return turns


def _calls(trace: Any) -> dict[int, Any]:
    """Return a trace's LLM calls, keyed by the index of the message node that each produced."""
    calls = items_of(value_at(trace, "calls"))
    nodes = ((value_at(call, "node"), call) for call in calls)
    return {int(node): call for node, call in nodes if isinstance(node, int | float) and node % 1 == 0}


def _usage(call: Any) -> tuple[int, int] | None:
    """Return a call's prompt and output token counts, adding the cached tokens that `prompt_tokens` omits."""
    if not value_at(call, "usage"):
        return None
    keys = ("prompt_tokens", "cached_input_tokens", "completion_tokens")
    new, cached, generated = (count_of(value_at(call, f"usage.{key}") or 0, key) for key in keys)
    return max(1, new + cached), generated


def _with_call_times(turns: list[Turn], trace: Any) -> list[Turn]:
    """Set each turn's LLM call times, and its tool latency to the gap until the next, if every turn has a call."""
    calls = [call for _, call in sorted(_calls(trace).items())]
    if len(calls) != len(turns):
        return turns
    starts_s, ends_s = ([_time_s(call, key) for call in calls] for key in ("start", "end"))
    for index, (start_s, end_s) in enumerate(zip(starts_s, ends_s, strict=True)):
        if start_s and end_s and start_s <= end_s:
            turns[index] = turns[index]._replace(call_start_s=start_s, call_end_s=end_s)
        if end_s and index + 1 < len(turns) and (next_s := starts_s[index + 1]):
            is_same = turns[index].agent == turns[index + 1].agent
            turns[index] = turns[index]._replace(tool_latency_s=max(next_s - end_s, -inf if is_same else 0.0))
    return turns


def _time_s(call: Any, key: str) -> float | None:
    value = value_at(call, f"time.{key}")
    return value if isinstance(value, int | float) and 0 < value < inf else None


def _reward(trace: Any) -> Any:
    """Return the weighted sum of the rewards, None if none was scored, or the logged value if it has another form."""
    rewards: Any = value_at(trace, "rewards")
    try:
        terms = [each["score"] * each.get("weight", 1.0) for each in rewards.values() if each is not None]
        return sum(terms) if terms else None
    except (AttributeError, LookupError, TypeError):
        return rewards
