"""A replica's step times in integer ticks, rounded once so that rounding never depends on event order."""

from typing import Final

from libra.core.errors import UserError
from libra.cost.serving.step_time import ReplicaCost
from sim.engine.clock import TICKS_PER_S

PARTS: Final = 100
"""The fixed-point scale for accepted draft tokens, which are counted in units of 1 / `PARTS` of a token."""


class CostTable:
    """The coefficients of a replica's step-time model, in integer clock ticks.

    A decode step of B sequences with C context tokens takes:

        max(base[B] + per_context[B] * C, decode_host[B])

    The methods `mixed` and `host` give the time of a step with prefill. The model is linear in its
    coefficients, so scaling them all models a straggler. No coefficient may be negative. `floor`, `eager` and
    `base[1:]` must be positive, so that every step takes at least one tick. Rule numbers refer to
    `sim.engine.base`.

    Attributes:
        decode_host: The CPU time to launch a decode step on an engine without CUDA graphs.
        admission: The delay until the scheduler sees a request (rule E5).
        admission_seq, admission_token: The additional delay per running request and per prompt token.
        lag: Whether the CPU schedules and launches each step during the previous one (rules E5 and E6).
        blocking: Whether the scheduler does nothing else during such a launch (rule E6).
        resubmission, resubmission_token, resubmission_wait: The costs of a request that continues an
            interrupted turn (rule E9).
        accepted: The draft tokens accepted per sequence and step, in hundredths (`PARTS`), by batch size
            (rule E8).
        drafted, drafting: The tokens and the ticks that drafts add to a step with prefill, by batch size.
        ranks: The number of data-parallel attention ranks (rule E10).
        rank_token: The part of the prefill time per token that falls on the token's own rank.
    """

    __slots__ = (
        "accepted",
        "admission",
        "admission_seq",
        "admission_token",
        "attention",
        "base",
        "blocking",
        "capture_tokens",
        "decode_host",
        "drafted",
        "drafting",
        "eager",
        "floor",
        "host_seq",
        "lag",
        "least",
        "num_bases",
        "per_context",
        "prefill_base",
        "prefill_token",
        "rank_token",
        "ranks",
        "resubmission",
        "resubmission_token",
        "resubmission_wait",
        "seq",
        "speculates",
    )

    def __init__(
        self,
        base: list[int],
        per_context: list[int],
        seq: int,
        prefill_base: int | list[int],
        prefill_token: int,
        attention: int,
        floor: int,
        admission: int = 0,
        lag: bool = False,
        *,
        eager: int | None = None,
        capture_tokens: int = 0,
        least: int = 0,
        host_seq: int = 0,
        admission_seq: int = 0,
        decode_host: list[int] | None = None,
        admission_token: int = 0,
        blocking: bool = False,
        accepted: list[int] | None = None,
        drafted: list[int] | None = None,
        drafting: list[int] | None = None,
        resubmission: int = 0,
        resubmission_token: int | None = None,
        ranks: int = 1,
        rank_token: int = 0,
        resubmission_wait: int = 0,
    ) -> None:
        self.resubmission_wait = resubmission_wait
        self.ranks = ranks
        self.rank_token = rank_token
        self.base = base
        self.per_context = per_context
        self.seq = seq
        # Indexed by the step's token count. Larger steps use the last entry.
        self.prefill_base = prefill_base if isinstance(prefill_base, list) else [prefill_base]
        self.num_bases = len(self.prefill_base)
        self.prefill_token = prefill_token
        self.attention = attention  # In 1e-3 ticks per (token x context token).
        self.floor = floor
        self.eager = floor if eager is None else eager
        self.capture_tokens = capture_tokens
        self.least = least
        self.host_seq = host_seq
        self.admission_seq = admission_seq
        self.decode_host = [0] * len(base) if decode_host is None else decode_host
        self.admission = admission
        self.admission_token = admission_token
        self.resubmission = resubmission
        self.resubmission_token = admission_token if resubmission_token is None else resubmission_token
        self.lag = lag
        self.blocking = blocking and lag
        self.speculates = accepted is not None
        none = [0] * len(base)
        self.accepted = accepted or none
        self.drafted = drafted or none
        self.drafting = drafting or none
        if accepted and any(
            more and ticks % PARTS for more, ticks in zip(accepted, per_context, strict=True)
        ):
            raise UserError(
                f"engine cost: where drafts are accepted, per_context must be a multiple of {PARTS}"
            )
        if min(self.floor, self.eager) < 1 or min(base[1:], default=1) < 1:
            raise UserError(
                "engine cost: a step would take no time; give base[1:] and floor at least one tick"
            )
        single = (seq, prefill_token, attention, admission, least, host_seq, admission_seq, admission_token)
        drafts = (*self.accepted, *self.drafted, *self.drafting) if self.speculates else ()
        resubmission_terms = (resubmission, self.resubmission_token, resubmission_wait, rank_token)
        if (
            min(
                *single,
                *resubmission_terms,
                *drafts,
                *self.prefill_base,
                *self.decode_host,
                *per_context,
                *base,
            )
            < 0
        ):
            raise UserError("engine cost: a coefficient is negative; give integers of 0 or more")

    @classmethod
    def from_cost(cls, cost: ReplicaCost, max_num_seqs: int, slowdown: float = 1.0) -> "CostTable":
        """Convert a cost model from seconds to integer ticks. A `slowdown` above 1 models a straggler."""
        scale = TICKS_PER_S * slowdown
        context = round(cost.decode_per_context_token_s * cost.dispersed_kv_factor * scale)
        per_token = round(cost.prefill_per_token_s * scale)
        # Beyond a few thousand tokens, a step reads every expert.
        sizes = range(4097) if cost.num_experts else range(1)
        batches = range(max_num_seqs + 1)
        steps = cost.draft_steps[: max_num_seqs + 1]
        fixed_s = [step.fixed_s for step in steps] or [cost.decode_fixed_s(batch) for batch in batches]
        host_s = [step.host_s for step in steps] or [cost.decode_host_s(batch) for batch in batches]
        return cls(
            base=[max(1, round(seconds * scale)) for seconds in fixed_s],
            per_context=[PARTS * round(step.context_s * scale / PARTS) for step in steps]
            or [round(context * cost.crowding(batch)) for batch in batches],
            seq=round(cost.mixed_per_seq_s * scale),
            prefill_base=[round((cost.prefill_base_s + cost.experts_read_s(n)) * scale) for n in sizes],
            prefill_token=per_token,
            attention=round(cost.prefill_per_attention_s * scale * 1000),
            floor=max(1, round(cost.graph_host_s * scale)),
            admission=round(cost.admission_s * scale),
            lag=cost.async_scheduling,
            eager=max(1, round(cost.eager_host_s * scale)),
            capture_tokens=cost.capture_tokens,
            least=round(cost.decode_base_s * scale),
            host_seq=round(cost.host_per_seq_s * scale),
            admission_seq=round(cost.admission_per_seq_s * scale),
            decode_host=[round(seconds * scale) for seconds in host_s],
            admission_token=round(cost.admission_per_token_s * scale),
            blocking=cost.blocking_launch,
            accepted=[round(step.accepted * PARTS) for step in steps] or None,
            drafted=[step.drafted_tokens for step in steps],
            drafting=[round(step.extra_s * scale) for step in steps],
            resubmission=round(cost.resubmission_s * scale),
            resubmission_token=round(cost.resubmission_per_token_s * scale),
            resubmission_wait=round(cost.resubmission_wait_s * scale),
            ranks=cost.attention_ranks,
            rank_token=round(cost.prefill_per_rank_token_s * scale),
        )

    def mixed(self, batch: int, context_tokens: int, prefill_tokens: int, attention_x2: int) -> int:
        """Return the GPU time, in ticks, of a step that includes prefill.

        Args:
            batch: The number of decoding sequences.
            attention_x2: The sum of chunk * (2 * preceding tokens + chunk) over the prefill chunks.
        """
        bases = self.prefill_base
        prefill_tokens += self.drafted[batch]
        tokens = batch + prefill_tokens
        linear = (
            bases[tokens if tokens < self.num_bases else -1]
            + self.seq * batch
            + self.prefill_token * prefill_tokens
        )
        if linear < self.least:
            linear = self.least
        linear += self.drafting[batch]
        return linear + self.per_context[batch] * context_tokens + self.attention * attention_x2 // 2000

    def crowded(self, num_prompts: int, prefill_tokens: int, attention_x2: int) -> int:
        """Return the ticks added to a prefill step by an uneven split of prompts across data-parallel ranks.

        The step waits for the rank with the most prompts (rule E10 in `base.py`).
        """
        idle_places = -num_prompts % self.ranks
        own = self.rank_token * prefill_tokens + self.attention * attention_x2 // 2000
        return own * idle_places // num_prompts

    def beyond_decode(self, duration: int, batch: int, context_tokens: int) -> int:
        """Return how many ticks longer a step with prefill takes than its decoding sequences would alone."""
        if batch:
            duration -= self.base[batch] + self.per_context[batch] * context_tokens
        return duration if duration > 0 else 0

    def host(self, tokens: int, num_seqs: int) -> int:
        """Return the CPU time, in ticks, to launch a step that includes prefill."""
        return (self.floor if tokens <= self.capture_tokens else self.eager) + self.host_seq * num_seqs
