"""Reads users' YAML within limits, so that a small file cannot exhaust the stack or the memory."""

from typing import Any, Final, cast

import yaml

MAX_CHARACTERS: Final = 2_000_000
MAX_DEPTH: Final = 64
MAX_ALIASED_VALUES: Final = 100_000
"""Values that all aliases of a file stand for together."""


class LimitError(yaml.MarkedYAMLError):
    """The text may be valid YAML, but it exceeds a limit. `problem` names the limit and the fix."""


class _Loader(yaml.SafeLoader):
    """Measures each node as it would be with its aliases written out."""

    def __init__(self, text: str) -> None:
        if len(text) > MAX_CHARACTERS:
            raise LimitError(
                problem=f"has more than {MAX_CHARACTERS:,} characters, the limit for a config file; "
                "keep data in files of their own"
            )
        super().__init__(text)
        self._depth = self._num_aliased = 0
        self._measures: dict[yaml.Node, tuple[int, int]] = {}  # number of values, height

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """See `yaml.composer.Composer`."""
        event: Any = cast(Any, self).peek_event()
        self._check_depth(1, event)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        assert node is not None
        if not isinstance(event, yaml.AliasEvent):
            parts = [self._measures[child] for child in _children(node)]
            self._measures[node] = 1 + sum(n for n, _ in parts), 1 + max((h for _, h in parts), default=0)
            return node
        if node not in self._measures:
            raise _exceeded("an alias refers to itself; write the value out", event)
        num_values, height = self._measures[node]
        self._check_depth(height, event)
        self._num_aliased += num_values
        if self._num_aliased > MAX_ALIASED_VALUES:
            raise _exceeded(
                f"aliases expand to more than {MAX_ALIASED_VALUES:,} values; nest fewer of them", event
            )
        return node

    def _check_depth(self, height: int, event: Any) -> None:
        if self._depth + height > MAX_DEPTH:
            raise _exceeded(f"values are nested more than {MAX_DEPTH} levels deep; flatten them", event)


def _exceeded(problem: str, event: Any) -> LimitError:
    return LimitError(problem=problem, problem_mark=event.start_mark)


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [part for pair in node.value for part in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def compose(text: str) -> yaml.Node | None:
    """Return the node tree, or None for an empty text. Raises yaml.YAMLError, of which LimitError is one."""
    return _Loader(text).get_single_node()


def load(text: str) -> Any:
    """Return what `yaml.safe_load` does. Raises as `compose`."""
    return _Loader(text).get_single_data()


def load_shipped(text: str) -> Any:
    """Parse a file that Libra ships. It needs no limits, so the faster libyaml reads it where that is present."""
    return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))


def explain(error: LimitError, source: object) -> str:
    """Return the error as one line that begins with its place in `source`."""
    line = "" if error.problem_mark is None else f":{error.problem_mark.line + 1}"
    return f"{source}{line}: {error.problem}"
