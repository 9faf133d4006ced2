"""The bounds price a turn's decodes in closed form, which equals their sum token by token."""

from types import SimpleNamespace

import numpy as np
import pytest

from sim.backend.bounds.makespan import Pieces
from sim.backend.bounds.work import TokenTimes, Work


@pytest.mark.parametrize("shared", [0, 32])
def test_a_shared_prefix_is_not_priced_as_unshared_context(shared):
    prompt, output = 40, 6
    columns = dict.fromkeys(
        ("begin_s", "tool_s", "last_tool_s", "group_tokens", "group_size", "owner", "kept_tokens"), 0
    )
    columns |= {"longest_tokens": prompt + output, "shared_tokens": shared, "is_source": False}
    columns |= {"prompt_tokens": prompt, "output_tokens": output, "trajectory_id": 0}
    work = Work(**{name: np.array([value]) for name, value in columns.items()})
    pieces = Pieces(work, SimpleNamespace(block_size=16, enable_prefix_caching=True))
    prices = TokenTimes(
        per_decode_s=1.0, per_unshared_s=0.1, per_prefill_s=0.0, per_context_s=0.01, per_attention_s=0.0
    )
    by_token = sum(
        1 + 0.1 * (context - shared) + 0.01 * context for context in range(prompt + 1, prompt + output)
    )
    assert pieces.values([SimpleNamespace(token_times=prices)], np.ones(1)).sum() == pytest.approx(by_token)
    assert prices.work_s(pieces.amount) == pytest.approx(by_token)
