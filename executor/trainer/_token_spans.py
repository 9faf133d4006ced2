"""The token spans of a packed micro-batch, as passed to the attention kernels."""

from typing import NamedTuple


class Run(NamedTuple):
    """The token span `first:end`, which attends to itself and to an optional earlier shared prompt."""

    first: int
    end: int
    prompt_first: int = 0
    prompt_tokens: int = 0

    @property
    def prompt_end(self) -> int:
        return self.prompt_first + self.prompt_tokens

    @property
    def num_keys(self) -> int:
        """The number of keys that the span's last token attends to."""
        return self.prompt_tokens + self.end - self.first
