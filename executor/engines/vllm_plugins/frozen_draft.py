"""A vLLM plugin that preserves a trained draft model while the engine sleeps.

Sleep discards all weights, and weight sync restores only the policy's. vLLM 0.32 and later can preserve
parameters natively, but this works in every supported version.
"""

from itertools import chain
from typing import Any

from torch import Tensor  # pyright: ignore[reportMissingImports]


def own_tensors(draft: Any, policy: Any) -> list[Tensor]:
    """Return the draft's parameters and buffers, except those that it shares with the policy."""
    shared = {each.data_ptr() for each in chain(policy.parameters(), policy.buffers())}
    return [each for each in chain(draft.parameters(), draft.buffers()) if each.data_ptr() not in shared]


class FrozenDraft:
    """A vLLM worker mixin that restores the speculative draft model's weights after sleep."""

    def libra_keep_draft(self: Any) -> dict[str, str]:
        """Back up the speculative draft model to host memory, so that it survives the engine's sleep.

        Call this once. It overrides the worker's `wake_up`, which vLLM looks up by name, to restore the
        backup.
        """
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
