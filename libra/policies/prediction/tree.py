"""Bounded prefix trees that predict remaining output tokens from the sequence of tool results so far."""

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from libra.core.ids import PromptId
from libra.core.ranges import at_least
from libra.policies.prediction.history import CausalState, CompletedTrajectory, Signals

MAX_TOKENS: Final = 2**31 - 1
"""The largest length that a node can store, over a thousand times any engine's context length."""


@dataclass(frozen=True, slots=True)
class TreeConfig:
    """The size limits and options of the prefix trees that predict remaining length.

    There is one tree per prompt and one global tree. A node is a sequence of tool results.

    Attributes:
        min_support: The number of lengths that a node must have seen before lookups use it.
        window, global_window: The recent lengths kept per node, in a prompt's tree and in the global tree.
        max_depth: The maximum number of tool results in a sequence.
        max_nodes, global_max_nodes: The node limits of a prompt's tree and of the global tree.
        by_prompt: Whether to build the per-prompt trees.
        ordered: Whether a node is the whole sequence of tool results, or only the last.
        count_payloads: Whether lengths include tool outputs, from the latest result onward.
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
        at_least(self, 1, "min_support", "window", "global_window", "max_depth")
        at_least(self, 1, "max_nodes", "global_max_nodes", "max_prompts")


class Estimate(NamedTuple):
    """The mean and 90th percentile of remaining output tokens, from one prefix tree node.

    Attributes:
        visits: The node's visit count.
        depth: The number of tool results on the node's path, or 0 for a root.
        own: Whether the node is in the prompt's own tree rather than the global tree.
    """

    mean: float
    p90: int
    visits: int
    depth: int
    own: bool


class _Node:
    __slots__ = ("children", "first", "recent", "sum", "values", "visits")

    def __init__(self) -> None:
        self.visits = 0
        self.sum = 0  # The sum of `values`.
        self.recent = array("i")  # A ring buffer whose oldest value is at `first`.
        self.values = array("i")  # The same values, sorted.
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


class _Tree:
    """A single prefix tree with a bounded number of nodes."""

    __slots__ = ("num_nodes", "num_refused", "root")

    def __init__(self) -> None:
        self.root = _Node()
        self.num_nodes = 1
        self.num_refused = 0  # Nodes not created for lack of space since the last pruning.

    def child(self, node: _Node, state: CausalState, max_nodes: int, min_support: int) -> _Node | None:
        """Get or create the child of `node` for the tool result category `state`. Return None if the tree is full."""
        children = node.children
        if children is None:
            children = node.children = {}
        found = children.get(state)
        if found is None:
            if self.num_nodes >= max_nodes:
                self.num_refused += 1
                # Amortize the cost of a full scan over the nodes rejected since the last one.
                if self.num_refused * 4 < max_nodes or not self.prune(min_support, node):
                    return None
            found = children[state] = _Node()
            self.num_nodes += 1
        return found

    def prune(self, min_support: int, keep: _Node) -> bool:
        """Remove leaves with fewer than `min_support` visits, except `keep`, and return whether there were any."""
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
        """Return the deepest node with `min_support` visits along the tool results `states`, and its depth, or None.

        The root qualifies only if `states` is empty.
        """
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
    """Predicts remaining output tokens from past trajectories that had the same sequence of tool results.

    There is one tree per prompt and one global tree. A node represents a sequence of tool result categories
    (`CausalState`), or only the last one if `ordered` is false. Each node keeps the remaining lengths of the
    last `window` (or `global_window`) trajectories that reached it, and gives their mean and 90th percentile (nearest
    rank). Both are exact, and cover the same trajectories. The root stores total lengths, so it is used only before
    the first tool result.

    A lookup uses the deepest matching node with at least `min_support` visits, so that a single sample cannot
    outweigh all other data. It tries the prompt's tree first, and then the global tree.

    Paths end at `max_depth`. A tree with `max_nodes` nodes first prunes the leaves that no lookup would use,
    then stops growing. Beyond `max_prompts`, the least recently updated prompt is evicted. Memory thus stays
    below 180 MB by default. Insertion takes time linear in the trajectory's length.
    """

    def __init__(self, config: TreeConfig, signals: Signals) -> None:
        self._config = config
        self._signals = signals
        self._everybody = _Tree()
        self._of_prompt: dict[PromptId, _Tree] = {}  # Least recently updated first.
        self._own_bounds = config.max_nodes, config.window
        self._global_bounds = config.global_max_nodes, config.global_window

    @property
    def num_nodes(self) -> int:
        """The number of nodes in all trees."""
        return self._everybody.num_nodes + sum(tree.num_nodes for tree in self._of_prompt.values())

    @property
    def num_prompts(self) -> int:
        """The number of prompts that have their own tree."""
        return len(self._of_prompt)

    def insert(self, trajectory: CompletedTrajectory) -> None:
        """Add a finished trajectory's remaining length at each tool result to the trees."""
        counts = self._config.count_payloads
        to_come = sum(each.payload_tokens for each in trajectory.returns) if counts else 0
        total = min(trajectory.output_tokens + to_come, MAX_TOKENS)
        path: list[tuple[CausalState, int]] = []
        for tool, status, payload, generated in trajectory.returns:
            remaining = min(trajectory.output_tokens + to_come, MAX_TOKENS) - generated
            path.append((self._signals.state(tool, status, payload), max(0, remaining)))
            to_come -= payload if counts else 0
        self._insert_path(self._everybody, total, path, self._global_bounds)
        if self._config.by_prompt:
            self._insert_path(self._touch_tree(trajectory.prompt_id), total, path, self._own_bounds)

    def lookup(self, prompt_id: PromptId, states: Sequence[CausalState]) -> Estimate | None:
        """Estimate the output tokens that remain after the tool results `states`, or return None for lack of data.

        If `states` is empty, the estimate is the total length.
        """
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

    def _touch_tree(self, prompt_id: PromptId) -> _Tree:
        """Get or create the prompt's tree, and mark it as the most recently used."""
        prompts = self._of_prompt
        tree = prompts.pop(prompt_id, None)
        if tree is None:
            tree = _Tree()
            if len(prompts) >= self._config.max_prompts:
                del prompts[next(iter(prompts))]
        prompts[prompt_id] = tree
        return tree

    def _insert_path(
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
