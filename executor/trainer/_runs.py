"""Where a micro-batch's runs of tokens lie, as the packer tells the attention kernels."""

from typing import NamedTuple


class Run(NamedTuple):
    """Tokens `first` to `end`. They attend to their shared prompt, which lies earlier, and to each other."""

    first: int
    end: int
    prompt_first: int = 0
    prompt_tokens: int = 0

    @property
    def prompt_end(self) -> int:
        return self.prompt_first + self.prompt_tokens

    @property
    def num_keys(self) -> int:
        """How many keys its last token sees."""
        return self.prompt_tokens + self.end - self.first
