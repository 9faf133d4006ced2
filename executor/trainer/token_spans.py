"""The token spans of a packed micro-batch, as passed to the attention kernels."""

from typing import NamedTuple


class Run(NamedTuple):
    """A span of tokens, `first:end`, in a packed micro-batch.

    Its tokens attend to each other and, optionally, to a shared prompt packed earlier.
    """

    first: int
    end: int
    prompt_first: int = 0
    prompt_tokens: int = 0

    @property
    def prompt_end(self) -> int:
        return self.prompt_first + self.prompt_tokens

    @property
    def num_keys(self) -> int:
        """The number of tokens that the span's last token attends to, including any shared prompt."""
        return self.prompt_tokens + self.end - self.first
