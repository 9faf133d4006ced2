"""A YAML loader with size limits, so that a small file cannot exhaust the stack or memory."""

from typing import Any, Final, cast

import yaml

MAX_BYTES: Final = 2_000_000
MAX_DEPTH: Final = 64
MAX_VALUES: Final = 20_000
"""The maximum number of keys and values that a file spells out."""
MAX_ALIASED_VALUES: Final = 100_000
"""The maximum total number of values that a file's YAML aliases may expand to."""
_CHARACTERS_PER_VALUE: Final = 100
"""A long text counts as several values when an alias repeats it."""


class LimitError(yaml.MarkedYAMLError):
    """Raised if YAML text exceeds a size or depth limit. `problem` states the limit and the fix."""


class _Loader(yaml.SafeLoader):
    """A safe YAML loader that limits the size and depth of the document with its aliases expanded."""

    def __init__(self, text: str | bytes) -> None:
        if len(text) > MAX_BYTES:
            raise LimitError(
                problem=f"has more than {MAX_BYTES:,} bytes, the limit for a config file; "
                "keep data in files of their own"
            )
        super().__init__(text)
        self._depth = self._num_aliased = self._num_values = 0
        self._measures: dict[yaml.Node, tuple[int, int]] = {}  # (number of values, height)

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        event: Any = cast(Any, self).peek_event()
        self._check_depth(1, event)
        self._num_values += 1
        if self._num_values > MAX_VALUES:
            raise _limit_error(f"has more than {MAX_VALUES:,} keys and values; move data to files", event)
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        assert node is not None
        if not isinstance(event, yaml.AliasEvent):
            parts = [self._measures[child] for child in _children(node)]
            own = 1 + len(node.value) // _CHARACTERS_PER_VALUE if isinstance(node, yaml.ScalarNode) else 1
            self._measures[node] = own + sum(n for n, _ in parts), 1 + max((h for _, h in parts), default=0)
            return node
        if node not in self._measures:
            raise _limit_error("an alias refers to itself; write the value out", event)
        num_values, height = self._measures[node]
        self._check_depth(height, event)
        self._num_aliased += num_values
        if self._num_aliased > MAX_ALIASED_VALUES:
            raise _limit_error(
                f"aliases expand to more than {MAX_ALIASED_VALUES:,} values; nest fewer of them", event
            )
        return node

    def _check_depth(self, height: int, event: Any) -> None:
        if self._depth + height > MAX_DEPTH:
            raise _limit_error(f"values are nested more than {MAX_DEPTH} levels deep; flatten them", event)


def _limit_error(problem: str, event: Any) -> LimitError:
    return LimitError(problem=problem, problem_mark=event.start_mark)


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [part for pair in node.value for part in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def compose(text: str | bytes) -> yaml.Node | None:
    """Parse YAML into a node tree, or return None for empty text.

    Raises:
        yaml.YAMLError: If the text is invalid or exceeds a limit (`LimitError`).
    """
    return _Loader(text).get_single_node()


def load(text: str | bytes) -> Any:
    """Parse YAML like `yaml.safe_load`, but raise `LimitError` if it is too large or too deep.

    Invalid text raises `yaml.YAMLError`.
    """
    return _Loader(text).get_single_data()


def load_shipped(text: str) -> Any:
    """Parse YAML bundled with Libra, without size limits and with the faster libyaml if available.

    The limits are needed only for users' files.
    """
    return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))


def explain(error: LimitError, source: object) -> str:
    """Format a limit error as one line, `source:line: problem`."""
    line = "" if error.problem_mark is None else f":{error.problem_mark.line + 1}"
    return f"{source}{line}: {error.problem}"
