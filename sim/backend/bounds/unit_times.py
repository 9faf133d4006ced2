"""Per-token times for one kind of replica, whose sum is a lower bound on its busy time under any batching.

Take a step with B decoding sequences and P prompt tokens. The decoding contexts total C tokens, of which U
are not shared between sequences. The step lasts as follows, where the other symbols are coefficients of the
step-time model (`sim.engine.cost`):

    P = 0    A(B) + c C
    P > 0    max(least, w + s B + l P) + c C + a (sum of the prompt tokens' positions)

Charge p seconds per decoded token, q per unshared token of its context, and r per prompt token. U is at most
KV, the cache's capacity in tokens. Charges (p, q, r) >= 0 thus never exceed a step's time if, for every
batch:

    A(B) >= p B + q KV    and    max(least, w + s B + l P) >= p B + q KV [B > 0] + r P

Such charges, plus the c and a terms, bound the engine time of any workload. Sequences share a step's base
time, so p falls as `max_num_seqs` grows. If the cache fills first, q dominates. Host time, admission and
pauses are not charged.

Choosing the charges is the dual of finding the best mix of batches. `best_prices` searches a grid of them.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.workloads.table import Floats
from sim.engine.clock import TICKS_PER_S
from sim.engine.cost import CostTable
from sim.engine.spec import EngineSpec

KV_SHARES: Final = np.linspace(0.0, 1.0, 9)
DECODE_SHARES: Final = np.array([0.0, 0.5, 0.8, 0.9, 0.96, 1.0])
"""The search grid for the per-token bounds. `KV_SHARES` are fractions of the largest valid charge per
unshared context token (q), and `DECODE_SHARES` of the largest per decoded token (p) given q. Finer grids
gained less than 0.5 % on the benchmark layouts.
"""


@dataclass(frozen=True, slots=True)
class Prices:
    """Per-token times, in seconds, whose sum over a workload is a lower bound on its engine time.

    Attributes:
        per_decode_s: Per decoded token (p).
        per_unshared_s: Per decoded token and unshared token of its context (q).
        per_prefill_s: Per prefilled token (r).
        per_context_s: Per decoded token and token of its context (c).
        per_attention_s: Per prefilled token and token before it (a).
    """

    per_decode_s: float
    per_unshared_s: float
    per_prefill_s: float
    per_context_s: float
    per_attention_s: float

    def work_s(self, amount: "Amount") -> float:
        """Return a lower bound on the seconds that one replica needs for the token totals in `amount`."""
        return (
            self.per_decode_s * amount.decode
            + self.per_unshared_s * amount.unshared
            + self.per_prefill_s * amount.prefill
            + self.per_context_s * amount.context
            + self.per_attention_s * amount.attention
        )


@dataclass(frozen=True, slots=True)
class Amount:
    """The token totals of a workload.

    Attributes:
        decode: The number of decoded tokens.
        unshared: The part of `context` that is not shared with other trajectories.
        prefill: The number of prefilled tokens.
        context: The sum of the decoded tokens' context lengths.
        attention: The sum of the prefilled tokens' positions.
    """

    decode: float
    unshared: float
    prefill: float
    context: float
    attention: float


def best_prices(cost: CostTable, spec: EngineSpec, amount: Amount, fixed_s: float = 0.0) -> Prices:
    """Grid-search for the per-token times that give the tightest lower bound on a workload's engine time.

    Args:
        amount: The workload's token totals.
        fixed_s: Seconds of every step that are not charged to any token.
    """
    batch = np.arange(1, spec.max_num_seqs + 1)
    decode = np.array(cost.base[1 : spec.max_num_seqs + 1], dtype=np.float64) / TICKS_PER_S - fixed_s
    context_s = min(cost.per_context[1 : spec.max_num_seqs + 1]) / TICKS_PER_S
    attention_s = cost.attention / 1000 / TICKS_PER_S
    kv_tokens = spec.num_blocks * spec.block_size
    mixed = _MixedSteps(cost, spec)
    mixed.seconds -= fixed_s
    found: list[Prices] = []
    for kv_share in KV_SHARES:
        held_s = kv_share * float(decode.min())  # The term q * KV.
        most_s = float(((decode - held_s) / batch).min())
        for decode_share in DECODE_SHARES:
            per_decode_s = decode_share * most_s
            prefill_s = mixed.prefill_price(per_decode_s, held_s)
            if prefill_s >= 0.0:
                found.append(Prices(per_decode_s, held_s / kv_tokens, prefill_s, context_s, attention_s))
    return max(found, key=lambda prices: prices.work_s(amount))


class _MixedSteps:
    """The durations of engine steps that mix prefill and decode, without the costs that grow with context length."""

    def __init__(self, cost: CostTable, spec: EngineSpec) -> None:
        budget = spec.max_num_batched_tokens
        # A prefilling sequence counts toward `max_num_seqs` and uses at least one token of the budget.
        self.batch = np.arange(0, min(spec.max_num_seqs, budget))
        fixed = prefill_bases(cost, self.batch + 1) + cost.seq / TICKS_PER_S * self.batch
        token_s, least_s = cost.prefill_token / TICKS_PER_S, cost.least / TICKS_PER_S
        most = budget - self.batch
        bend = np.clip((least_s - fixed) / token_s, 1.0, most) if token_s > 0 else most.astype(np.float64)
        # Time per token is monotone in P on each side of the bend, so its minimum lies at an endpoint.
        self.tokens = np.stack([np.ones(len(most)), np.floor(bend), np.ceil(bend), most.astype(np.float64)])
        self.seconds: Floats = np.maximum(least_s, fixed + token_s * self.tokens)

    def prefill_price(self, per_decode_s: float, held_s: float) -> float:
        """Return the most seconds that can be attributed to each prompt token without overstating any step.

        The result is negative if the two given times alone exceed a step's duration.

        Args:
            per_decode_s: The time already attributed to each decoded token (p).
            held_s: The time per step already attributed to a full KV cache (q * KV).
        """
        remaining_s = self.seconds - per_decode_s * self.batch - held_s * (self.batch > 0)
        return float((remaining_s / self.tokens).min())


def prefill_bases(cost: CostTable, tokens: npt.NDArray[np.int64]) -> Floats:
    """Return the minimum per-step overhead, in seconds, of a prefill step with at least `tokens` tokens."""
    least = np.minimum.accumulate(np.array(cost.prefill_base, dtype=np.float64)[::-1])[::-1]
    return least[np.minimum(tokens, len(least) - 1)] / TICKS_PER_S
