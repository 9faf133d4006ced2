"""Step time of one serving replica, as a function of what is in the step.

A step of continuous batching generates one token for each of `B` decoding sequences, whose contexts sum to `C`
tokens, and may prefill `P` prompt tokens besides. The model, T = B + P tokens in the step:

    decode step        A(B) + c * C
    step with prefill  max(base, w + l * T) + c * C + a * sum(chunk * (tokens before + chunk / 2))       on the GPU,
                       and no sooner than the host, which needs H to launch it and may have begun early

Why these terms. A(B) = base + per_seq * (B, padded to the next captured CUDA graph) + what the experts of a mixture
add: a batch reads each expert that one of its tokens is routed to, E * (1 - (1 - k / E)^B) of E in expectation. A
decode step is one CUDA graph, so the host only schedules it and processes its outputs. That takes a time per
sequence, which bounds the step from below with asynchronous scheduling and adds to it without.
A step that holds any prefill is launched kernel by
kernel, or in piecewise graphs up to `capture_tokens` tokens: H has two levels, and grows with the sequences. An
engine that schedules ahead begins with that while the step before still runs on the GPU, so the host is felt only
where it is slower than both (`sim.model.engine` keeps that account, rule E6). This form was read off a log of 18,000
scheduler steps on H200 (Qwen3-4B, 8B, 14B; TP 1 and 2; vLLM 0.26.0), which it describes within 0.4 % in sum and 1 to
3 % in windows of 20 steps; docs/evidence.md.

Only the pure decode step must be affine in `C` at fixed `B` (the event-skipping engine advances many of them in
closed form); steps with prefill are simulated one by one.

`ReplicaCost` holds seconds. The simulator quantises them to integer ticks once, when it loads them.
"""

import math
from dataclasses import dataclass, field, fields, replace
from statistics import NormalDist
from typing import Any, Final, Literal, NamedTuple, TypeAlias

CostMethod: TypeAlias = Literal["measured", "transferred", "table", "analytic"]
"""Fitted to a real engine, scaled from such a fit on another GPU, from operator tables, or from datasheets."""

_HASH_PER_TOKEN_S: Final = 0.5e-6
"""`admission_per_token_s` as measured beside an H200."""


def captured_tokens(max_num_seqs: int) -> int:
    """Largest CUDA graph that vLLM captures by default, in tokens."""
    return min(2 * max_num_seqs, 512)


def _term_of(coefficient: str) -> int:
    """Return 0 for a coefficient of a step's fixed time, 1 for its sequences, 2 for prefill, 3 for resubmissions."""
    if coefficient.startswith("resubmission"):
        return 3
    if "_per_" not in coefficient:
        return 0
    return 2 if coefficient.startswith("prefill") else 1


class DraftStep(NamedTuple):
    """A decode step of one batch size under speculative decoding; times are in seconds.

    length: of a draft. drafted_tokens: verified in the whole step. accepted: drafted tokens that a sequence keeps, in
    the mean. fixed_s: the step without its contexts. extra_s: the part of that which a step with prefill pays too,
    for drafting, rejection sampling and the host's unhidden work. context_s: per context token. host_s: the least
    time of the step.
    """

    length: int
    drafted_tokens: int
    accepted: float
    fixed_s: float
    extra_s: float
    context_s: float
    host_s: float

    def token_s(self, context_tokens: float) -> float:
        """Return the time in which each sequence gets one token, where their contexts sum to `context_tokens`."""
        return max(self.fixed_s + self.context_s * context_tokens, self.host_s) / (1.0 + self.accepted)


@dataclass(frozen=True, slots=True)
class ReplicaCost:
    """Coefficients of one (GPU, model, TP degree), in seconds; at most ten are fitted, and one is a measured slope.

    decode_base_s: weights read, launch and scheduling, per decode step.
    decode_per_seq_s: per decoding sequence in the step, padding included.
    decode_per_context_token_s: per token of context that decoding sequences attend to, KV blocks freshly laid out.
    prefill_base_s, prefill_per_token_s: w and l, over all tokens of a step that holds any prefill.
    prefill_per_attention_s: per (prefilled token x context token that it attends to).
    graph_host_s, eager_host_s: H for steps of up to `capture_tokens` tokens, and beyond; host_per_seq_s: added to it
        for each sequence in the step, prefilling or decoding.
    admission_s: from a request's submission until the scheduler may see it, with what its answer takes back;
        admission_per_seq_s: added to it for each sequence that the engine runs then, whose tokens the same front end
        streams back; admission_per_token_s: added for each token of the prompt, cached or not, since all of them are
        checked, sent to the engine's process and hashed.
    dispersed_kv_factor: decode_per_context_token_s times this once blocks of many sequences lie mixed in memory, as
        they do after minutes of multi-turn load. 1 for a fresh engine.
    experts_s: reading all experts of all layers once; 0 for a dense model. `num_experts`, `experts_per_token`: E, k.
    capture_tokens, async_scheduling: settings of the engine, not coefficients. capture_tokens 0 (enforce_eager): no
        graphs, so the host launches decode steps kernel by kernel as well.
    blocking_launch: a setting too. The scheduler's thread launches the steps, as in vLLM at TP 1. With asynchronous
        scheduling it neither returns a token nor schedules while it launches a step with prefill, and prompts that
        arrive then take their time per token from it.
    api_server_per_token_s: CPU time of the API server for each generated token. It works beside the engine, in one
        thread, so it only bounds how fast decode steps can follow each other.
    kv_capacity_tokens: tokens of KV cache that the replica can hold.
    source: where the numbers come from. method: the kind of that source.
    decode_host_per_seq_s: the host's time per sequence of a decode step, where it runs beside the GPU's; 0 where
        that is not known. expert_ranks: GPUs that hold different experts, with expert parallelism; otherwise 1.
    compute_per_seq_s: added for each decoding sequence beyond `compute_bound_batch`, where the matrix products take
        longer than reading their weights.
    draft_steps: with speculative decoding, the decode steps by batch size from 0. They replace the steps that the
        methods below describe.
    host_per_token_s: the part of `decode_host_per_seq_s` that a framework spends on each generated token.
    experts_per_seq_s: a decoding sequence's products in the experts, which count once they take longer than reading
        them. least_per_seq_s: all its products at the GPUs' peak, which bounds every step from below.
    resubmission_s: the host's time for a request that continues a turn, as after a chunk, beyond its admission and
        prefill. The default is an estimate from the H200 traces (docs/reference/costs.md). resubmission_wait_s: what
        such a request waits before the scheduler sees it, which holds up no step.
    attention_ranks: the data-parallel ranks among the engine's `tp` GPUs. The coefficients then hold for work that is
        spread evenly over them, and `capture_tokens` is their sum. prefill_per_rank_token_s: the part of
        `prefill_per_token_s` that a token's own rank has to do.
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
        """The KV cache of one attention rank, which a sequence cannot exceed."""
        return self.kv_capacity_tokens // self.attention_ranks

    def fullest(self, count: int) -> int:
        """Of so many sequences, those on the fullest attention rank if they are spread as evenly as they can be."""
        return -(-count // self.attention_ranks)

    def crowding(self, count: int) -> float:
        """The work of the fullest attention rank over that of the mean one, for so many equal sequences."""
        return self.fullest(count) * self.attention_ranks / count if count else 1.0

    def crowded_prefill_s(self, num_prompts: int, prefill_tokens: int, attention: float) -> float:
        """What `prefill_gpu_s` leaves out where so many prompts do not occupy all attention ranks alike."""
        own_s = self.prefill_per_rank_token_s * prefill_tokens + self.prefill_per_attention_s * attention
        return (self.crowding(num_prompts) - 1.0) * own_s

    def captured(
        self, max_num_seqs: int, enforce_eager: bool, max_tokens: int | None = None
    ) -> "ReplicaCost":
        """The cost with the graphs that vLLM captures under these settings; unchanged where it never captures any.

        max_tokens: of the largest graph, in place of vLLM's default.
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
        """The cost with every engine step, on the GPU and on the host, taking `factor` times as long.

        per_seq, per_prefill: other factors for what grows with its sequences, and with its prefilled tokens.
        per_resubmission: for the times of a resubmission, which otherwise follow the sequences.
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
        """Sequences of the CUDA graph that runs a decode step of `batch`: vLLM captures 1, 2, 4, 8, 16, 24, ...

        Every attention rank runs the graph of the fullest one.
        """
        each, ranks = self.fullest(batch), self.attention_ranks
        if batch > self.capture_tokens:
            return ranks * each
        step = 16 if each > 256 else 8
        return ranks * next((size for size in (0, 1, 2, 4) if each <= size), -(-each // step) * step)

    def experts_read_s(self, tokens: int) -> float:
        """Reading the experts that `tokens` tokens are expected to be routed to.

        With expert parallelism each layer waits for the GPU that reads the most. Its count is the expected maximum of
        `expert_ranks` binomial counts, by the normal approximation with Blom's plotting position.
        """
        if not self.num_experts:
            return 0.0
        missed = (1.0 - self.experts_per_token / self.num_experts) ** tokens
        ranks = self.expert_ranks
        if ranks == 1:
            return self.experts_s * (1.0 - missed)
        deviation = math.sqrt(missed * (1.0 - missed) * ranks / self.num_experts)
        busiest = 1.0 - missed + deviation * NormalDist().inv_cdf((ranks - 0.375) / (ranks + 0.25))
        return self.experts_s * min(1.0, busiest)

    def decode_fixed_s(self, batch: int) -> float:
        """A(B): the part of a pure decode step that does not depend on contexts."""
        beyond = batch - self.compute_bound_batch
        fixed_s = (
            self.decode_base_s
            + self.decode_per_seq_s * self.padded(batch)
            + (max(self.experts_read_s(batch), self.experts_per_seq_s * batch) if batch else 0.0)
            + (self.compute_per_seq_s * beyond if beyond > 0 else 0.0)
        )
        return max(fixed_s, self.least_per_seq_s * batch)

    def decode_s(self, batch: int, context_tokens: int) -> float:
        """A pure decode step of `batch` sequences with `context_tokens` in all, KV blocks freshly laid out."""
        context_s = self.decode_per_context_token_s * self.crowding(batch)
        return self.decode_fixed_s(batch) + context_s * context_tokens

    @property
    def mixed_per_seq_s(self) -> float:
        """A decoding sequence in a step with prefill: one more token, and no less than it costs in a decode step."""
        return max(self.decode_per_seq_s, self.prefill_per_token_s, self.least_per_seq_s)

    @property
    def resubmission_per_token_s(self) -> float:
        """`admission_per_token_s` of a request that continues a turn, which is hashed even where that is unknown."""
        return self.admission_per_token_s or _HASH_PER_TOKEN_S

    def prefill_gpu_s(self, batch: int, context_tokens: int, prefill_tokens: int, attention: float) -> float:
        """The GPU's time for a step with prefill beside `batch` decodes.

        `attention` is the sum over prefill chunks of chunk * (tokens before the chunk + chunk / 2).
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
        """H: the host's time to launch a step of `tokens` tokens of `num_seqs` sequences that holds any prefill."""
        level_s = self.graph_host_s if tokens <= self.capture_tokens else self.eager_host_s
        return level_s + self.host_per_seq_s * num_seqs

    def decode_host_s(self, batch: int) -> float:
        """Least time of a decode step: the API server's, or the scheduler's, which without a graph launches too."""
        host_s = self.decode_host_per_seq_s * batch
        if batch > self.capture_tokens:
            host_s = self.eager_host_s + (host_s or self.host_per_seq_s * batch)
        server_s = self.api_server_per_token_s * batch
        return host_s if host_s > server_s else server_s

    def prompt_s(self, prompt_tokens: int, chunk_tokens: int) -> float:
        """Time to first token of one prompt on an idle engine without a cached prefix, in chunks."""
        total_s = self.admission_s + self.admission_per_token_s * prompt_tokens
        before, head_start_s = 0, 0.0
        while before < prompt_tokens:
            chunk = min(chunk_tokens, prompt_tokens - before)
            attention = chunk * (before + chunk / 2)
            gpu_s = self.prefill_gpu_s(0, 0, chunk, attention) + self.crowded_prefill_s(1, chunk, attention)
            # The host launches the next chunk while the one before runs: rule E6 of `sim.model.engine.base`.
            wait_s = self.host_s(chunk * self.attention_ranks, self.attention_ranks) - head_start_s
            step_s = max(gpu_s, wait_s)
            if self.async_scheduling:
                head_start_s = step_s - max(0.0, wait_s)
            total_s += step_s
            before += chunk
        return total_s
