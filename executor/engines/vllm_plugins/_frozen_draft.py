"""Keeps a trained draft across an engine's sleep, which discards all weights. A sync brings back only the policy's.

vLLM can preserve parameters itself from 0.32 on. This works in every supported version.
"""

from itertools import chain
from typing import Any

from torch import Tensor  # pyright: ignore[reportMissingImports]


def own_tensors(draft: Any, policy: Any) -> list[Tensor]:
    """Return the draft's parameters and buffers, except those that it shares with the policy."""
    shared = {each.data_ptr() for each in chain(policy.parameters(), policy.buffers())}
    return [each for each in chain(draft.parameters(), draft.buffers()) if each.data_ptr() not in shared]


class FrozenDraft:
    """A mixin for vLLM's workers."""

    def libra_keep_draft(self: Any) -> dict[str, str]:
        """Copy the draft to the host once, and put it back whenever the weights wake. vLLM calls methods by name."""
        if (draft := self.get_draft_model()) is None:
            return {}
        kept = [(each, each.detach().to("cpu", copy=True)) for each in own_tensors(draft, self.get_model())]
        wake_up = self.wake_up

        def wake_with_draft(tags: list[str] | None = None) -> None:
            wake_up(tags)
            for tensor, copy in kept if tags is None or "weights" in tags else ():
                tensor.data.copy_(copy)

        self.wake_up = wake_with_draft
        return {}
