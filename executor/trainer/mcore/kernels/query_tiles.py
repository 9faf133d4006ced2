"""A Triton kernel for the attention output and the query gradient of packed sequences.

Each program handles one tile of rows, and a row is one query head of one token. A token's rows that share a
KV head are adjacent.

Several sequences may share a prompt, whose keys are read without being copied. Key positions count from the
start of that prompt. Exponents and log-sum-exps use base 2.
"""

import triton
import triton.language as tl


@triton.jit(do_not_specialize=["count"])
def query_tiles_kernel(
    queries: tl.tensor,
    keys: tl.tensor,
    values: tl.tensor,
    outputs: tl.tensor,
    d_outputs: tl.tensor,
    d_queries: tl.tensor,
    log_sums: tl.tensor,
    deltas: tl.tensor,
    work: tl.tensor,
    count: tl.tensor,
    scale: tl.tensor,
    kv_heads: tl.constexpr,
    group: tl.constexpr,
    size: tl.constexpr,
    tile_rows: tl.constexpr,
    tile_keys: tl.constexpr,
    backward: tl.constexpr,
) -> None:
    """Compute the attention output, or the query gradient if `backward`, for one tile of query rows.

    Args:
        log_sums: Each row's log-sum-exp, written by the forward pass.
        deltas: The dot product of each row's output and its gradient, written by the backward pass.
        work: A table of each tile's first row and the token ranges of its sequence and prompt (`Run`).
            Offsets use this table's dtype.
    """
    head = tl.program_id(0) % kv_heads
    item = work + tl.program_id(0) // kv_heads * 5
    first_row, first, end = tl.load(item), tl.load(item + 1), tl.load(item + 2)
    prompt_first, prompt = tl.load(item + 3), tl.load(item + 4)
    rows = first_row + tl.arange(0, tile_rows)
    token = rows // group
    live = rows < end * group
    at = ((token * kv_heads + head) * group + rows % group)[:, None] * size + tl.arange(0, size)[None, :]
    by_head = head * count * group + rows
    query = tl.load(queries + at, live[:, None], 0.0)
    if backward:
        upstream = tl.load(d_outputs + at, live[:, None], 0.0)
        top = tl.load(log_sums + by_head, live, 0.0)
        total = tl.sum(upstream.to(tl.float32) * tl.load(outputs + at, live[:, None], 0.0).to(tl.float32), 1)
        tl.store(deltas + by_head, total, live)
    else:
        upstream = query  # Unused in the forward pass.
        top = tl.full([tile_rows], float("-inf"), tl.float32)
        total = tl.zeros([tile_rows], tl.float32)
    # Every row attends to the keys before `unmasked`, and no row to the keys from `seen` onward.
    unmasked = (first_row // group - first + prompt + 1) // tile_keys * tile_keys
    seen = tl.minimum((first_row + tile_rows - 1) // group + 1, end) - first + prompt
    position = token - first + prompt
    scale2 = scale * 1.4426950408889634
    result = tl.zeros([tile_rows, size], tl.float32)
    for masked in tl.static_range(2):
        if masked:
            low, high = unmasked, seen
        else:
            low, high = 0, unmasked
        for start in range(low, high, tile_keys):
            place = start + tl.arange(0, tile_keys)
            key_token = place + tl.where(place < prompt, prompt_first, first - prompt)
            key_at = key_token[:, None] * (kv_heads * size) + tl.arange(0, size)[None, :]
            if masked:
                key = tl.load(keys + head * size + key_at, place[:, None] < high, 0.0)
                value = tl.load(values + head * size + key_at, place[:, None] < high, 0.0)
            else:
                key = tl.load(keys + head * size + key_at)
                value = tl.load(values + head * size + key_at)
            scores = tl.dot(query, tl.trans(key))
            if masked:
                scores = tl.where(place[None, :] <= position[:, None], scores, float("-inf"))
            if backward:
                weights = tl.exp2(scores * scale2 - top[:, None])
                d_scores = weights * (tl.dot(upstream, tl.trans(value)) - total[:, None])
                result = tl.dot(d_scores.to(key.dtype), key, result)
            else:
                higher = tl.maximum(top, tl.max(scores, 1) * scale2)
                weights = tl.exp2(scores * scale2 - higher[:, None])
                shrink = tl.exp2(top - higher)
                total = total * shrink + tl.sum(weights, 1)
                top = higher
                result = tl.dot(weights.to(value.dtype), value, result * shrink[:, None])
    if backward:
        tl.store(d_queries + at, result * scale, live[:, None])
    else:
        tl.store(outputs + at, result * (1.0 / total)[:, None], live[:, None])
        tl.store(log_sums + by_head, top + tl.log2(total), live)
