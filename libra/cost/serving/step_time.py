"""The step time of one serving replica, as a function of the batch.

A continuous batching step generates one token for each of `B` decoding sequences, whose contexts sum to `C`
tokens, and may also prefill `P` prompt tokens. Its GPU time is:

    decode step        A(B) + c * C
    step with prefill  max(base, w + m * B + l * P + experts) + c * C
                       + a * sum(chunk * (tokens before + chunk / 2))

The sum is over the prompt chunks in the step. The coefficients come from `ReplicaCost`:

    base, w     the fixed time of a decode step, and of a step with prefill
    per_seq, m  the time per decoding sequence in a decode step, and in a step with prefill
    c           the time per context token
    l           the time per prefilled token
    a           the time per pair of a prefilled token and a token that it attends to

A(B) = base + per_seq * (B, padded to the next captured CUDA graph) + experts, or more if the batch is compute
bound. `experts` is the time to read a MoE model's experts. A step reads every expert that one of its
T = B + P tokens is routed to. With k of E experts per token, that is E * (1 - (1 - k / E)^T) in expectation.

A decode step is one CUDA graph, so the host only schedules it and processes its outputs. That per-sequence
time is a lower bound on the step with asynchronous scheduling, and adds to the step otherwise.

A step with prefill cannot end before the host has spent H launching it. It is launched in piecewise graphs up
to `capture_tokens` tokens and kernel by kernel above that, so H has two levels. H also grows with the number
of sequences. With asynchronous scheduling, the launch starts while the previous step is still on the GPU, so
the host matters only if it is slower than both steps together. The simulator's exact rule for step
durations is E6 in `sim.engine.base`.

This form was derived from a log of 18,000 scheduler steps on H200 (Qwen3-4B, 8B, 14B; TP 1 and 2; vLLM
0.26.0). It matches the log within 0.4 % in total, and 1 to 3 % over windows of 20 steps (docs/evidence.md).

Only pure decode steps must be affine in `C` at fixed `B`, because the simulator's `SkipEngine` advances many
of them at once, in closed form. Steps with prefill are simulated one by one.

`ReplicaCost` is in seconds. The simulator quantizes its values to integer ticks once, on loading.
"""

import math
from dataclasses import dataclass, field, fields, replace
from statistics import NormalDist
from typing import Any, Final, Literal, NamedTuple, TypeAlias

CostMethod: TypeAlias = Literal["measured", "transferred", "table", "analytic"]
"""A cost model's origin: an engine fit, one scaled to another GPU or precision, operator tables or datasheets."""

_HASH_PER_TOKEN_S: Final = 0.5e-6
"""The `admission_per_token_s` measured on an H200 host."""


def captured_tokens(max_num_seqs: int) -> int:
    """Return the size, in tokens, of the largest CUDA graph that vLLM captures by default."""
    return min(2 * max_num_seqs, 512)


def _term_of(coefficient: str) -> int:
    """Return the index of the slowdown factor that applies to a coefficient, judging by its name.

    0 is for fixed times, 1 for per-sequence times, 2 for prefill and 3 for resuming an unfinished turn.
    """
    if coefficient.startswith("resubmission"):
        return 3
    if "_per_" not in coefficient:
        return 0
    return 2 if coefficient.startswith("prefill") else 1


class DraftStep(NamedTuple):
    """The cost of a speculative decoding step at one batch size, with times in seconds.

    Attributes:
        length: The draft length in tokens.
        drafted_tokens: The number of draft tokens verified in the whole step.
        accepted: The mean number of draft tokens accepted per sequence.
        fixed_s: The time that is independent of context length.
        extra_s: The part of `fixed_s` that also applies to a step with prefill: drafting, rejection sampling
            and non-overlapped host work.
        context_s: The time per context token.
        host_s: The host time, a lower bound on the step.
    """

    length: int
    drafted_tokens: int
    accepted: float
    fixed_s: float
    extra_s: float
    context_s: float
    host_s: float

    def token_s(self, context_tokens: float) -> float:
        """Return the mean time per output token of a sequence, given the batch's total `context_tokens`."""
        return max(self.fixed_s + self.context_s * context_tokens, self.host_s) / (1.0 + self.accepted)


@dataclass(frozen=True, slots=True)
class ReplicaCost:
    """The step-time model of an inference engine for one GPU type, model and TP size, in seconds.

    Calibration fits at most ten coefficients, and measures `admission_per_token_s` separately. A resubmission
    is a request that resumes an unfinished turn, for example if a turn is generated in chunks.

    Attributes:
        decode_base_s: A decode step's fixed time, for reading weights, launching and scheduling.
        decode_per_seq_s: The time per decoding sequence, including padding.
        decode_per_context_token_s: The time per context token of decoding sequences, with an unfragmented KV
            cache.
        prefill_base_s, prefill_per_token_s: The fixed and per-token times of a step with prefill, counting
            all its tokens.
        prefill_per_attention_s: The time per pair of a prefilled token and a context token that it attends
            to.
        graph_host_s, eager_host_s: The host time to launch a step with prefill, up to and above
            `capture_tokens` tokens.
        host_per_seq_s: The extra launch time per prefilling or decoding sequence.
        admission_s: The time from submitting a request until the scheduler sees it, plus the time to return
            the response.
        admission_per_seq_s: The extra admission time per running sequence, whose tokens the same front end
            streams.
        admission_per_token_s: The extra admission time per prompt token. Even cached tokens are validated,
            sent to the engine's process and hashed.
        dispersed_kv_factor: The multiplier for `decode_per_context_token_s` once the KV cache is fragmented,
            as after minutes of multi-turn load. It is 1 for a fresh engine.
        experts_s: The time to read all experts of all layers once, or 0 for a dense model.
        num_experts, experts_per_token: The experts per layer, and how many each token is routed to.
        capture_tokens: The size of the largest CUDA graph. With 0 (`enforce_eager`), decode steps are also
            launched kernel by kernel. Like `async_scheduling` and `blocking_launch`, this is an engine
            setting.
        blocking_launch: Whether the scheduler's thread launches the steps, as in vLLM at TP 1. With
            asynchronous scheduling, that thread neither returns tokens nor schedules while launching a step
            with prefill. Prompts that arrive meanwhile spend their per-token time on that thread.
        api_server_per_token_s: The API server's CPU time per generated token. The server runs in one thread,
            parallel to the engine, so it only caps the rate of decode steps.
        kv_capacity_tokens: The replica's KV cache capacity.
        source, method: Where the coefficients come from, and how they were obtained, such as `measured`.
        decode_host_per_seq_s: A decode step's host time per sequence, which overlaps with the GPU, or 0 if
            unknown.
        expert_ranks: The expert-parallel size, or 1 without expert parallelism.
        compute_per_seq_s: The extra time per decoding sequence above `compute_bound_batch`, the size at which
            matmuls take longer than reading their weights.
        draft_steps: The speculative decoding steps, indexed by batch size from 0. They replace the decode
            steps that this class's methods describe.
        host_per_token_s: The part of `decode_host_per_seq_s` that an RL framework spends on each generated
            token.
        experts_per_seq_s: A decoding sequence's expert matmul time, which counts once it exceeds the time to
            read the experts.
        least_per_seq_s: A decoding sequence's total matmul time at peak FLOP/s, a lower bound for every step.
        resubmission_s: A resubmission's host time, beyond admission and prefill. The default is estimated
            from the H200 traces (docs/reference/costs.md).
        resubmission_wait_s: A resubmission's delay before the scheduler sees it, which blocks no step.
        attention_ranks: The number of data-parallel ranks among the `tp` GPUs. The coefficients assume evenly
            spread work, and `capture_tokens` is summed over the ranks.
        prefill_per_rank_token_s: The part of `prefill_per_token_s` that falls on the token's own rank.
    """

    gpu: str
    model: str
    tp: int
    decode_base_s: float
    decode_per_seq_s: float
    decode_per_context_token_s: float
    prefill_base_s: float
    prefill_per_token_s: float
    prefill_per_attention_s: float
    graph_host_s: float
    eager_host_s: float
    kv_capacity_tokens: int
    host_per_seq_s: float = 0.0
    admission_s: float = 0.0
    admission_per_seq_s: float = 0.0
    dispersed_kv_factor: float = 1.0
    experts_s: float = 0.0
    num_experts: int = 0
    experts_per_token: int = 0
    capture_tokens: int = 256
    async_scheduling: bool = True
    source: str = field(default="", compare=False)
    method: CostMethod = field(default="analytic", compare=False)
    admission_per_token_s: float = 0.0
    blocking_launch: bool = False
    api_server_per_token_s: float = 0.0
    decode_host_per_seq_s: float = 0.0
    expert_ranks: int = 1
    compute_bound_batch: float = 0.0
    compute_per_seq_s: float = 0.0
    draft_steps: tuple[DraftStep, ...] = field(default=(), repr=False)
    host_per_token_s: float = 0.0
    experts_per_seq_s: float = 0.0
    least_per_seq_s: float = 0.0
    resubmission_s: float = 0.2e-3
    attention_ranks: int = 1
    prefill_per_rank_token_s: float = 0.0
    resubmission_wait_s: float = 0.0

    @property
    def rank_capacity_tokens(self) -> int:
        """The KV cache capacity of one data-parallel attention rank, which caps a sequence's length."""
        return self.kv_capacity_tokens // self.attention_ranks

    def fullest(self, count: int) -> int:
        """Return the most sequences on any data-parallel rank, if `count` sequences are spread evenly."""
        return -(-count // self.attention_ranks)

    def crowding(self, count: int) -> float:
        """Return the ratio of maximum to mean load over data-parallel ranks, for `count` equal sequences."""
        return self.fullest(count) * self.attention_ranks / count if count else 1.0

    def crowded_prefill_s(self, num_prompts: int, prefill_tokens: int, attention: float) -> float:
        """Return the extra prefill time caused by prompts that do not divide evenly among data-parallel ranks.

        Add this to `prefill_gpu_s`, which assumes an even load and takes the same `attention` count of token
        pairs.
        """
        own_s = self.prefill_per_rank_token_s * prefill_tokens + self.prefill_per_attention_s * attention
        return (self.crowding(num_prompts) - 1.0) * own_s

    def captured(
        self, max_num_seqs: int, enforce_eager: bool, max_tokens: int | None = None
    ) -> "ReplicaCost":
        """Return a copy that models the CUDA graphs that vLLM captures under these settings.

        The cost of an engine that never captures graphs is unchanged.

        Args:
            max_tokens: The size of the largest graph, overriding vLLM's default.
        """
        if not self.capture_tokens:
            return self
        tokens = 0 if enforce_eager else max_tokens or captured_tokens(max_num_seqs)
        return replace(self, capture_tokens=tokens * self.attention_ranks)

    def slowed(
        self,
        factor: float,
        per_seq: float | None = None,
        per_prefill: float | None = None,
        per_resubmission: float | None = None,
    ) -> "ReplicaCost":
        """Return a copy in which engine steps take `factor` times as long, on both GPU and host.

        Request admission and API server times are not scaled.

        Args:
            per_seq: A separate factor for per-sequence times.
            per_prefill: A separate factor for times per prefilled token.
            per_resubmission: A separate factor for resuming an unfinished turn. It defaults to the
                per-sequence factor.
        """
        factors = [factor, per_seq or factor, per_prefill or factor]
        by_term = [*factors, per_resubmission or factors[1]]
        times: dict[str, Any] = {
            each.name: by_term[_term_of(each.name)] * getattr(self, each.name)
            for each in fields(self)
            if each.name.endswith("_s") and not each.name.startswith(("admission", "api_server"))
        }
        factors = by_term if per_resubmission else factors
        shown = "/".join(f"{each:g}" for each in (factors if len(set(factors)) > 1 else [factor]))
        return replace(self, source=f"{self.source}, times {shown}", **times)

    def padded(self, batch: int) -> int:
        """Round a decode batch size up to the next CUDA graph that vLLM captures (1, 2, 4, 8, 16, 24, ...).

        A batch above the largest graph is not rounded. With data-parallel attention, every rank is padded to
        match the busiest rank.
        """
        each, ranks = self.fullest(batch), self.attention_ranks
        if batch > self.capture_tokens:
            return ranks * each
        step = 16 if each > 256 else 8
        return ranks * next((size for size in (0, 1, 2, 4) if each <= size), -(-each // step) * step)

    def experts_read_s(self, tokens: int) -> float:
        """Return the expected time to read the weights of the experts that `tokens` tokens are routed to.

        With expert parallelism, each layer waits for the GPU that reads the most experts.
        """
        if not self.num_experts:
            return 0.0
        missed = (1.0 - self.experts_per_token / self.num_experts) ** tokens
        ranks = self.expert_ranks
        if ranks == 1:
            return self.experts_s * (1.0 - missed)
        # The busiest GPU's count is the expected maximum of `expert_ranks` binomial counts, by the normal
        # approximation with Blom's plotting position.
        deviation = math.sqrt(missed * (1.0 - missed) * ranks / self.num_experts)
        busiest = 1.0 - missed + deviation * NormalDist().inv_cdf((ranks - 0.375) / (ranks + 0.25))
        return self.experts_s * min(1.0, busiest)

    def decode_fixed_s(self, batch: int) -> float:
        """Return the part of a pure decode step's time that is independent of context length."""
        beyond = batch - self.compute_bound_batch
        read_s, routed_s = self.experts_read_s(batch) if batch else 0.0, self.experts_per_seq_s * batch
        fixed_s = (
            self.decode_base_s
            + self.decode_per_seq_s * self.padded(batch)
            + (routed_s if routed_s > read_s else read_s)
            + (self.compute_per_seq_s * beyond if beyond > 0 else 0.0)
        )
        least_s = self.least_per_seq_s * batch
        return least_s if least_s > fixed_s else fixed_s

    def decode_s(self, batch: int, context_tokens: int) -> float:
        """Return the GPU time of a pure decode step with `context_tokens` in total and an unfragmented KV cache."""
        context_s = self.decode_per_context_token_s * self.crowding(batch)
        return self.decode_fixed_s(batch) + context_s * context_tokens

    @property
    def mixed_per_seq_s(self) -> float:
        """The time that each decoding sequence adds to a step that also prefills.

        This is the larger of a prefill token's time and the sequence's time in a pure decode step.
        """
        return max(self.decode_per_seq_s, self.prefill_per_token_s, self.least_per_seq_s)

    @property
    def resubmission_per_token_s(self) -> float:
        """The CPU time per prompt token to accept a request that resumes an interrupted generation.

        The engine always hashes the prompt, so a measured default applies if `admission_per_token_s` is 0.
        """
        return self.admission_per_token_s or _HASH_PER_TOKEN_S

    def prefill_gpu_s(self, batch: int, context_tokens: int, prefill_tokens: int, attention: float) -> float:
        """Return the GPU time of a step that prefills `prefill_tokens` while `batch` sequences decode.

        Args:
            context_tokens: The total context of the decoding sequences.
            attention: The number of (query, key) token pairs in the prefill. A chunk of n prompt tokens after
                m earlier tokens has n * (m + n / 2).
        """
        linear_s = (
            self.prefill_base_s
            + self.mixed_per_seq_s * batch
            + self.prefill_per_token_s * prefill_tokens
            + self.experts_read_s(batch + prefill_tokens)
        )
        return (
            max(self.decode_base_s, linear_s)
            + self.decode_per_context_token_s * context_tokens
            + self.prefill_per_attention_s * attention
        )

    def host_s(self, tokens: int, num_seqs: int) -> float:
        """Return the host time to launch a step with prefill that has `tokens` tokens in `num_seqs` sequences."""
        level_s = self.graph_host_s if tokens <= self.capture_tokens else self.eager_host_s
        return level_s + self.host_per_seq_s * num_seqs

    def decode_host_s(self, batch: int) -> float:
        """Return the CPU time of a decode step, which is a lower bound on the step's duration.

        The API server and the scheduler work in parallel, so the slower of the two counts. The scheduler's
        time includes kernel launches if the batch exceeds the largest CUDA graph.
        """
        host_s = self.decode_host_per_seq_s * batch
        if batch > self.capture_tokens:
            host_s = self.eager_host_s + (host_s or self.host_per_seq_s * batch)
        server_s = self.api_server_per_token_s * batch
        return host_s if host_s > server_s else server_s

    def prompt_s(self, prompt_tokens: int, chunk_tokens: int) -> float:
        """Return the time to first token of one uncached prompt on an idle engine, with chunked prefill."""
        total_s = self.admission_s + self.admission_per_token_s * prompt_tokens
        before, head_start_s = 0, 0.0
        while before < prompt_tokens:
            chunk = min(chunk_tokens, prompt_tokens - before)
            attention = chunk * (before + chunk / 2)
            gpu_s = self.prefill_gpu_s(0, 0, chunk, attention) + self.crowded_prefill_s(1, chunk, attention)
            # The host launches the next chunk while the previous one runs (rule E6 of
            # `sim.engine.base`).
            wait_s = self.host_s(chunk * self.attention_ranks, self.attention_ranks) - head_start_s
            step_s = max(gpu_s, wait_s)
            if self.async_scheduling:
                head_start_s = step_s - max(0.0, wait_s)
            total_s += step_s
            before += chunk
        return total_s
