"""Merges a trajectory's consecutive turns, which makes a simulation several times faster but less exact.

Merging preserves a trajectory's output tokens, final context length, tool time, and mean context per decoded
token. It loses each removed turn's fixed overhead and chance of a prefix-cache miss. The last turn stays
separate, because its tool call computes the reward.
"""

from dataclasses import replace

import numpy as np

from libra.workloads.table import Chunk


def merged(chunk: Chunk, max_turns: int, timeout_s: float) -> Chunk:
    """Return a batch of trajectories with consecutive turns merged, to make simulating them faster.

    Args:
        max_turns: The most turns that a trajectory keeps, which must be at least 2.
        timeout_s: The tool timeout, which caps each call before the latencies are summed.
    """
    if chunk.turns_back is not None:  # The calls of several agents have no common context.
        return replace(chunk, tool_latency_s=np.minimum(chunk.tool_latency_s, timeout_s))
    counts = np.diff(chunk.first_turn)
    turn = np.arange(chunk.num_turns) - np.repeat(chunk.first_turn[:-1], counts)
    part = turn * (max_turns - 1) // np.maximum(np.repeat(counts, counts) - 1, 1)
    begins = np.flatnonzero((turn == 0) | (part != np.roll(part, 1)))
    ends = np.append(begins[1:], chunk.num_turns) - 1

    def sums(values: np.ndarray) -> np.ndarray:
        return np.add.reduceat(values, begins)

    prompts, outputs = chunk.prompt_tokens, chunk.output_tokens
    output = sums(outputs)
    mean_context = sums(outputs * (prompts + outputs / 2)) / output
    prompt = np.rint(mean_context - output / 2).astype(np.int64)
    # If the context shrinks between turns, this prompt may fall outside the original turns' range.
    longest = np.maximum.reduceat(prompts + outputs, begins)
    prompt = np.maximum(np.minimum(prompt, longest - output), prompts[begins])
    rewritten = sums(np.where(turn > 0, np.roll(prompts + outputs, 1) - chunk.prefix_tokens, 0))
    kept = np.clip(np.roll(prompt + output, 1) - rewritten, 0, prompt)
    return replace(
        chunk,
        first_turn=np.searchsorted(begins, chunk.first_turn),
        prompt_tokens=prompt,
        output_tokens=output,
        prefix_tokens=np.where(turn[begins] == 0, chunk.prefix_tokens[begins], kept),
        tool=chunk.tool[ends],
        tool_latency_s=sums(np.minimum(chunk.tool_latency_s, timeout_s)),
        tool_status=chunk.tool_status[ends],
        payload_tokens=sums(chunk.payload_tokens),
    )
