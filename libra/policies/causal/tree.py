"""Bounded prefix trees of causal states: how many output tokens remained where others stood at the same place.

One tree per prompt and one over all prompts. A node is a sequence of causal states, the tool returns of a trajectory
in order (or, unordered, the last state alone); the empty sequence is the root. A node keeps how often it was visited,
and of its last `window` visits the remaining output tokens, in order of arrival and sorted, so that mean and 90th
percentile (nearest rank: the smallest value that at least 90 % do not exceed) are exact and of the same trajectories.
A root holds total lengths, for nothing has been generated there.

Lookup takes the deepest node of the prompt's own tree that has `min_support` visits, else the deepest such node of
all prompts: one sibling does not outweigh everybody else. After a tool return a root is no answer, since its total is
not what remains.

Bounds. A path ends at `max_depth`; a tree that has `max_nodes` first drops the leaves that no lookup would use, then
stops growing; of more than `max_prompts` prompts the one that learnt least recently goes. So the memory of all trees
stays below `max_bytes`, with the defaults 180 MB in the worst case; an insertion costs time linear in the trajectory.
"""

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from libra.core.ids import PromptId
from libra.policies.causal.history import CompletedTrajectory
from libra.policies.causal.signals import CausalState, Signals

MAX_TOKENS: Final = 2**31 - 1
"""Largest length that a node can hold; no engine has contexts of a thousandth of it."""

_NODE_BYTES: Final = 700
"""Of a node without its window (CPython 3.11, 64 bit): object 104, two arrays 160, mapping up to 360, numbers 64."""

_VALUE_BYTES: Final = 9
"""Of a value: two arrays of four bytes, an eighth of which may be spare room."""

_TREE_BYTES: Final = 700
"""Of a prompt's tree beside its nodes."""


@dataclass(frozen=True, slots=True)
class TreeConfig:
    """Bounds and support.

    min_support: visits below which a node says nothing. window, global_window: recent visits kept per node.
    max_depth: states of a path. max_nodes, global_max_nodes: of a prompt's tree, of that of all prompts. by_prompt:
    whether prompts have trees of their own. ordered: whether the path is all states in order, else the last alone.
    count_payloads: whether a length includes the tools' outputs, from the one that has just returned.
    """

    min_support: int = 3
    window: int = 64
    global_window: int = 256
    max_depth: int = 64
    max_nodes: int = 64
    global_max_nodes: int = 4096
    max_prompts: int = 2000
    by_prompt: bool = True
    ordered: bool = True
    count_payloads: bool = False

    def __post_init__(self) -> None:
        counts = (self.min_support, self.window, self.global_window, self.max_depth)
        if min(*counts, self.max_nodes, self.global_max_nodes, self.max_prompts) < 1:
            raise ValueError(f"support, windows and bounds of prefix trees must be at least 1, got {self}")

    @property
    def max_bytes(self) -> int:
        """What all trees together stay below."""
        own = self.max_nodes * (_NODE_BYTES + _VALUE_BYTES * self.window) + _TREE_BYTES
        everybody = self.global_max_nodes * (_NODE_BYTES + _VALUE_BYTES * self.global_window) + _TREE_BYTES
        return everybody + (self.max_prompts * own if self.by_prompt else 0)


class Estimate(NamedTuple):
    """Output tokens that remain. visits: of the node. depth: its states, 0 for a root. own: of the prompt's tree."""

    mean: float
    p90: int
    visits: int
    depth: int
    own: bool


class _Node:
    __slots__ = ("children", "first", "recent", "sum", "values", "visits")

    def __init__(self) -> None:
        self.visits = 0
        self.sum = 0  # of the values
        self.recent = array("i")  # a ring whose oldest value is at `first`
        self.values = array("i")  # the same, sorted
        self.first = 0
        self.children: dict[CausalState, _Node] | None = None

    def add(self, value: int, window: int) -> None:
        self.visits += 1
        recent = self.recent
        if len(recent) < window:
            recent.append(value)
            self.sum += value
        else:
            first = self.first
            oldest = recent[first]
            recent[first] = value
            self.first = first + 1 if first + 1 < window else 0
            self.sum += value - oldest
            del self.values[bisect_left(self.values, oldest)]
        insort(self.values, value)

    def in_order(self) -> list[int]:
        """The values, oldest first."""
        return [*self.recent[self.first :], *self.recent[: self.first]]


class _Tree:
    """One root with its nodes."""

    __slots__ = ("num_nodes", "num_refused", "root")

    def __init__(self) -> None:
        self.root = _Node()
        self.num_nodes = 1
        self.num_refused = 0  # nodes not made since leaves were last dropped

    def child(self, node: _Node, state: CausalState, max_nodes: int, min_support: int) -> _Node | None:
        """The child, made where there is none and room."""
        children = node.children
        if children is None:
            children = node.children = {}
        found = children.get(state)
        if found is None:
            if self.num_nodes >= max_nodes:
                self.num_refused += 1
                # Looking through all nodes is paid for by those refused since it was last done.
                if self.num_refused * 4 < max_nodes or not self.prune(min_support, node):
                    return None
            found = children[state] = _Node()
            self.num_nodes += 1
        return found

    def prune(self, min_support: int, keep: _Node) -> bool:
        """Drop the leaves below the support, `keep` aside; whether there were any."""
        self.num_refused = 0
        dropped = 0
        stack = [self.root]
        while stack:
            node = stack.pop()
            children = node.children
            if not children:
                continue
            useless = [
                s for s, c in children.items() if c.visits < min_support and not c.children and c is not keep
            ]
            for state in useless:
                del children[state]
            dropped += len(useless)
            stack.extend(children.values())
        self.num_nodes -= dropped
        return dropped > 0

    def deepest(self, states: Sequence[CausalState], min_support: int) -> tuple[_Node, int] | None:
        """The deepest node on the path with that support, and its depth; a root only for an empty path."""
        node = self.root
        depth = 0
        for state in states:
            children = node.children
            child = None if children is None else children.get(state)
            if child is None or child.visits < min_support:
                break
            node = child
            depth += 1
        if depth or (not states and node.visits >= min_support):
            return node, depth
        return None


class PrefixTrees:
    """See the module."""

    def __init__(self, config: TreeConfig, signals: Signals) -> None:
        self._config = config
        self._signals = signals
        self._everybody = _Tree()
        self._of_prompt: dict[PromptId, _Tree] = {}  # the least recently taught first
        self._own_bounds = config.max_nodes, config.window
        self._global_bounds = config.global_max_nodes, config.global_window

    @property
    def num_trajectories(self) -> int:
        """Inserted, over all time."""
        return self._everybody.root.visits

    @property
    def num_nodes(self) -> int:
        """Of all trees."""
        return self._everybody.num_nodes + sum(tree.num_nodes for tree in self._of_prompt.values())

    @property
    def num_prompts(self) -> int:
        """Prompts with a tree."""
        return len(self._of_prompt)

    def insert(self, trajectory: CompletedTrajectory) -> None:
        """Learn from a trajectory that has ended."""
        counts = self._config.count_payloads
        to_come = sum(each.payload_tokens for each in trajectory.returns) if counts else 0
        total = min(trajectory.output_tokens + to_come, MAX_TOKENS)
        path: list[tuple[CausalState, int]] = []
        for tool, status, payload, generated in trajectory.returns:
            remaining = min(trajectory.output_tokens + to_come, MAX_TOKENS) - generated
            path.append((self._signals.state(tool, status, payload), max(0, remaining)))
            to_come -= payload if counts else 0
        self._walk(self._everybody, total, path, self._global_bounds)
        if self._config.by_prompt:
            self._walk(self._taught(trajectory.prompt_id), total, path, self._own_bounds)

    def lookup(self, prompt_id: PromptId, states: Sequence[CausalState]) -> Estimate | None:
        """What remains after these tool returns, in order; before the first, the whole. None where nobody knows."""
        config = self._config
        if not config.ordered:
            states = states[-1:]
        own = self._of_prompt.get(prompt_id)
        found = None if own is None else own.deepest(states, config.min_support)
        is_own = found is not None
        if found is None:
            found = self._everybody.deepest(states, config.min_support)
            if found is None:
                return None
        node, depth = found
        values = node.values
        n = len(values)
        return Estimate(node.sum / n, values[(9 * n + 9) // 10 - 1], node.visits, depth, is_own)

    def merge(self, other: "PrefixTrees") -> None:
        """As though what `other` has learnt came after what this one has.

        Visits add up and windows keep the most recent values: exactly what inserting one after the other gives, as
        long as no bound on nodes or prompts was met on the way. Both must have the same configuration.
        """
        if other._config != self._config:
            raise ValueError("trees of different configurations cannot be merged")
        self._join(self._everybody, self._everybody.root, other._everybody.root, self._global_bounds)
        for prompt_id, tree in other._of_prompt.items():
            mine = self._taught(prompt_id)
            self._join(mine, mine.root, tree.root, self._own_bounds)

    def content(self) -> dict[str, Any]:
        """Everything, as plain data, for tests and for looking at."""
        return {
            "all": _content(self._everybody.root),
            "prompts": {prompt_id: _content(tree.root) for prompt_id, tree in self._of_prompt.items()},
        }

    def _taught(self, prompt_id: PromptId) -> _Tree:
        """The prompt's tree, now the last to be forgotten."""
        prompts = self._of_prompt
        tree = prompts.pop(prompt_id, None)
        if tree is None:
            tree = _Tree()
            if len(prompts) >= self._config.max_prompts:
                del prompts[next(iter(prompts))]
        prompts[prompt_id] = tree
        return tree

    def _walk(
        self, tree: _Tree, total: int, path: Iterable[tuple[CausalState, int]], bounds: tuple[int, int]
    ) -> None:
        config = self._config
        max_nodes, window = bounds
        node = tree.root
        node.add(total, window)
        num_left = config.max_depth
        for state, remaining in path:
            if not num_left:
                return
            child = tree.child(node, state, max_nodes, config.min_support)
            if child is not None:
                child.add(remaining, window)
            if config.ordered:
                if child is None:
                    return
                node = child
                num_left -= 1

    def _join(self, tree: _Tree, node: _Node, source: _Node, bounds: tuple[int, int]) -> None:
        max_nodes, window = bounds
        values = source.in_order()
        for value in values:
            node.add(value, window)
        node.visits += source.visits - len(values)
        for state, child in (source.children or {}).items():
            mine = tree.child(node, state, max_nodes, self._config.min_support)
            if mine is not None:
                self._join(tree, mine, child, bounds)


def _content(node: _Node) -> dict[str, Any]:
    children = node.children or {}
    return {
        "visits": node.visits,
        "values": node.in_order(),
        "children": {state: _content(child) for state, child in sorted(children.items())},
    }
