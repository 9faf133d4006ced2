"""Merges a trajectory's consecutive turns, which makes a simulation several times faster and less exact.

A merged trajectory keeps its output tokens, its last context, its time in tools, and the mean context of a decoded
token. It loses the fixed cost of each turn that vanishes, and that turn's chance of finding its prefix evicted. The
last turn stays separate, because its tool call is the reward.
"""

from dataclasses import replace

import numpy as np

from libra.workloads.table import Chunk


def merged(chunk: Chunk, max_turns: int, timeout_s: float) -> Chunk:
    """Return the chunk with at most `max_turns` turns in each trajectory.

    Args:
        max_turns: At least 2.
        timeout_s: The limit on a tool call, which applies to each call before their times are added.
    """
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
    # A context that shrinks between turns can put that prompt outside the turns' own sizes.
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
