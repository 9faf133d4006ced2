"""The per-turn workload table that `libra record` writes, with token counts and times but no text."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

from executor.tasks.agents.history import History, Node, tool_outcome
from executor.tasks.agents.protocols.protocol import ChatMessage, ChatRequest
from libra.system.tables.writing import csv_bytes
from libra.workloads.formats.tokens import CHARS_PER_TOKEN

_COLUMNS: Final = (
    *("trajectory_id", "task", "turn", "prompt_tokens", "output_tokens", "shared_tokens", "forked_tokens"),
    *("tool_name", "tool_ok", "tool_latency_s", "reward", "agent"),
)


@dataclass(frozen=True, slots=True)
class Exchange:
    """A model request and its response, as seen by the recording proxy.

    Attributes:
        answer: The response's message in Chat Completions format, merged from its chunks if streamed.
        usage: The prompt and output token counts, if the server reported them.
    """

    request: ChatRequest
    answer: dict[str, Any]
    reply: ChatMessage
    usage: tuple[int, int] | None
    asked_s: float
    answered_s: float


@dataclass(slots=True, eq=False)
class Trajectory:
    """The recorded model calls of one agent run.

    Attributes:
        rows: One table row per call.
        ends: The rows of the calls that no later call continues, keyed by their response's node in the
            message prefix tree.
    """

    task: str
    rows: list[dict[str, Any]] = field(default_factory=list)
    ends: dict[Node[Any], dict[str, Any]] = field(default_factory=dict)
    last_path: Sequence[Node[Any]] = ()
    last_answer: dict[str, Any] = field(default_factory=dict)
    answered_s: float = 0.0
    reward: float | None = None


def _characters(messages: Sequence[ChatMessage]) -> int:
    return sum(len(m.role) + len(m.content) + sum(len(a) + len(b) for a, b in m.calls) for m in messages)


class Trace:
    """Groups recorded model calls into trajectories and exports them as a per-turn table.

    A prefix tree of messages tracks where each trajectory's last prompt and response end.

    Attributes:
        counts: The number of calls that extended an earlier call (`merged`), rewrote the history (`forked`)
            or lacked token counts (`estimated`).
    """

    def __init__(self) -> None:
        self.trajectories: list[Trajectory] = []
        self.counts: Counter[str] = Counter()
        self._history: History[list[Trajectory]] = History()
        self._tasks: dict[Node[Any], str] = {}
        self._sessions: dict[str, Trajectory] = {}

    def add(self, exchange: Exchange, trajectory: Trajectory | None = None, session: str = "") -> None:
        """Record a model call in the given trajectory or session.

        If neither is given, the call joins the trajectory that it continues, or starts a new one.
        """
        request = exchange.request
        path = self._history.path(request.tools, request.messages)
        if trajectory is None:
            trajectory = self._sessions.get(session) if session else self._find_continued_trajectory(path)
        if trajectory is None:
            trajectory = Trajectory(self._tasks.setdefault(path[-1], str(len(self._tasks))))
            if session:
                self._sessions[session] = trajectory
            else:
                self.trajectories.append(trajectory)
        self._append(trajectory, exchange, path)

    def _find_continued_trajectory(self, path: Sequence[Node[list[Trajectory]]]) -> Trajectory | None:
        """Return the trajectory that a request's messages continue, or None.

        This matches even if the agent edited the last response, for example by removing its reasoning.
        """
        return next((node.value[0] for node in reversed(path[:-1]) if node.value), None)

    def _append(self, trajectory: Trajectory, exchange: Exchange, path: list[Node[list[Trajectory]]]) -> None:
        request, rows = exchange.request, trajectory.rows
        tools, size = len(str(request.tools)) if request.tools else 0, _characters(request.messages)
        estimate = (tools + size) / CHARS_PER_TOKEN, _characters([exchange.reply]) / CHARS_PER_TOKEN
        prompt, output = (max(1, round(each)) for each in exchange.usage or estimate)
        row: dict[str, Any] = {"prompt_tokens": prompt, "output_tokens": output, "agent": 0}
        row |= {
            "tool_name": next((name for name, _ in exchange.reply.calls), ""),
            "tool_ok": 1,
            "tool_latency_s": 0,
        }
        self.counts["estimated"] += exchange.usage is None
        if rows:
            name, is_ok = tool_outcome(trajectory.last_answer, request.body["messages"])
            wait_s = round(max(0.0, exchange.asked_s - trajectory.answered_s), 4)
            rows[-1] |= {"tool_name": name, "tool_ok": int(is_ok), "tool_latency_s": wait_s}
            pairs = zip(path, trajectory.last_path, strict=False)
            count = sum(1 for _ in takewhile(lambda pair: pair[0] is pair[1], pairs))
            if count == len(trajectory.last_path) - 1:
                row["shared_tokens"] = rows[-1]["prompt_tokens"]
            elif count < len(trajectory.last_path):
                shared = tools * bool(count) + _characters(request.messages[:count])
                row["shared_tokens"] = round(prompt * shared / (tools + size))
            extended = next((node for node in reversed(path) if node in trajectory.ends), None)
            self.counts["merged" if extended else "forked"] += 1
            earlier = trajectory.ends.pop(extended) if extended else None
            row["agent"] = earlier["agent"] if earlier else len(rows)
            if earlier:
                row.pop("shared_tokens", None)  # It extends its own agent's previous call.
        for node in trajectory.last_path[-2:]:
            assert node.value is not None
            node.value.remove(trajectory)
        trajectory.last_path = [*path, path[-1].child(exchange.reply)]
        for node in trajectory.last_path[-2:]:
            node.value = [*(node.value or ()), trajectory]
        # Identical responses to one prompt are separate sequences, and only the later one can be continued.
        if (twin := trajectory.ends.pop(trajectory.last_path[-1], None)) is not None:
            trajectory.ends[Node()] = twin
        trajectory.ends[trajectory.last_path[-1]] = row
        trajectory.last_answer, trajectory.answered_s = exchange.answer, exchange.answered_s
        rows.append(row)

    def finish(self, trajectory: Trajectory, reward: float | None, now_s: float) -> None:
        """Add a finished agent's trajectory and reward to the trace."""
        trajectory.rows[-1]["tool_latency_s"] = round(now_s - trajectory.answered_s, 4)
        trajectory.reward = reward
        self.trajectories.append(trajectory)

    @property
    def kept(self) -> list[Trajectory]:
        """The trajectories to include in the output table."""
        return [*self.trajectories, *self._sessions.values()]

    def as_csv(self) -> bytes:
        """Return the trace as a CSV file, with one row per model call."""
        rows: list[dict[str, Any]] = []
        for number, trajectory in enumerate(self.kept):
            left = {id(row) for row in trajectory.ends.values() if row is not trajectory.rows[-1]}
            head = {"trajectory_id": number, "task": trajectory.task, "reward": trajectory.reward}
            for turn, row in enumerate(trajectory.rows):
                forked = row["prompt_tokens"] + row["output_tokens"] if id(row) in left else 0
                rows.append(head | row | {"turn": turn, "forked_tokens": forked})
        return csv_bytes(_COLUMNS, (map(row.get, _COLUMNS) for row in rows))
