"""Least engine time of a token on one kind of replica, as prices that no batch undercuts.

A step of a replica lasts, from its cost table (`sim.model.engine.cost`), B sequences decoding, P prompt tokens, the
contexts of the decoding ones summing to C and the tokens that they do not share to U:

    P = 0    A(B) + c C
    P > 0    max(least, w + s B + l P) + c C + a (sum of the prompt tokens' positions)

Prices (p, q, r) >= 0 per decoded token, per unshared token of its context, and per prompt token are valid where

    A(B) >= p B + q KV    and    max(least, w + s B + l P) >= p B + q KV [B > 0] + r P    for every batch,

because U <= KV, the tokens that the cache holds. Then a step lasts at least the sum of its tokens' prices plus their
c and a terms: any valid prices bound the engine time of any work. More than one sequence shares a step's base, so p
falls with `max_num_seqs`; where the cache fills first, q takes over. Host time, admission and pauses cost nothing
here. This is the dual of the best mix of batches; `best_prices` takes the best of a grid of dual points.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.workloads.table import Floats
from sim.model.clock import TICKS_PER_S
from sim.model.engine.cost import CostTable
from sim.model.engine.spec import EngineSpec

KV_SHARES: Final = np.linspace(0.0, 1.0, 9)
DECODE_SHARES: Final = np.array([0.0, 0.5, 0.8, 0.9, 0.96, 1.0])
"""The grid: of the largest q, and of the largest p beside it. Finer ones gained less than 0.5 % on the benchmark
layouts."""


@dataclass(frozen=True, slots=True)
class Prices:
    """Seconds of engine time: p, q, r, c and a of the module."""

    per_decode_s: float
    per_unshared_s: float
    per_prefill_s: float
    per_context_s: float
    per_attention_s: float

    def work_s(self, amount: "Amount") -> float:
        """Engine time of all the work on such a replica."""
        return (
            self.per_decode_s * amount.decode
            + self.per_unshared_s * amount.unshared
            + self.per_prefill_s * amount.prefill
            + self.per_context_s * amount.context
            + self.per_attention_s * amount.attention
        )


@dataclass(frozen=True, slots=True)
class Amount:
    """Work in sums: decoded tokens, their contexts and unshared contexts, prompt tokens and their positions."""

    decode: float
    unshared: float
    prefill: float
    context: float
    attention: float


def best_prices(cost: CostTable, spec: EngineSpec, amount: Amount, fixed_s: float = 0.0) -> Prices:
    """Valid prices under which `amount` is dearest, of a grid. fixed_s: of every step, left unpriced."""
    batch = np.arange(1, spec.max_num_seqs + 1)
    decode = np.array(cost.base[1 : spec.max_num_seqs + 1], dtype=np.float64) / TICKS_PER_S - fixed_s
    context_s = min(cost.per_context[1 : spec.max_num_seqs + 1]) / TICKS_PER_S
    attention_s = cost.attention / 1000 / TICKS_PER_S
    kv_tokens = spec.num_blocks * spec.block_size
    mixed = _MixedSteps(cost, spec)
    mixed.seconds -= fixed_s
    found: list[Prices] = []
    for kv_share in KV_SHARES:
        held_s = kv_share * float(decode.min())  # q KV
        most_s = float(((decode - held_s) / batch).min())
        for decode_share in DECODE_SHARES:
            per_decode_s = decode_share * most_s
            prefill_s = mixed.prefill_price(per_decode_s, held_s)
            if prefill_s >= 0.0:
                found.append(Prices(per_decode_s, held_s / kv_tokens, prefill_s, context_s, attention_s))
    return max(found, key=lambda prices: prices.work_s(amount))


class _MixedSteps:
    """Steps with prefill: B decoding sequences and P prompt tokens, without the c and a terms."""

    def __init__(self, cost: CostTable, spec: EngineSpec) -> None:
        budget = spec.max_num_batched_tokens
        # A prefilling sequence is one of `max_num_seqs`, and has at least one token of the budget.
        self.batch = np.arange(0, min(spec.max_num_seqs, budget))
        fixed = prefill_bases(cost, self.batch + 1) + cost.seq / TICKS_PER_S * self.batch
        token_s, least_s = cost.prefill_token / TICKS_PER_S, cost.least / TICKS_PER_S
        most = budget - self.batch
        bend = np.clip((least_s - fixed) / token_s, 1.0, most) if token_s > 0 else most.astype(np.float64)
        # The price is a ratio, monotone in P on either side of the bend, so it is least at an end of a side.
        self.tokens = np.stack([np.ones(len(most)), np.floor(bend), np.ceil(bend), most.astype(np.float64)])
        self.seconds: Floats = np.maximum(least_s, fixed + token_s * self.tokens)

    def prefill_price(self, per_decode_s: float, held_s: float) -> float:
        """The largest r beside p and q KV; negative where these leave none."""
        rest = self.seconds - per_decode_s * self.batch - held_s * (self.batch > 0)
        return float((rest / self.tokens).min())


def prefill_bases(cost: CostTable, tokens: npt.NDArray[np.int64]) -> Floats:
    """Least w (s) of a step with at least so many tokens."""
    least = np.minimum.accumulate(np.array(cost.prefill_base, dtype=np.float64)[::-1])[::-1]
    return least[np.minimum(tokens, len(least) - 1)] / TICKS_PER_S
