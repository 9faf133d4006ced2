"""Triton kernels for the attention output and gradients of packed sequences, with one program per tile.

Each program handles one tile of rows, and a row is one query head of one token. A token's rows that share a
KV head are adjacent.

Several sequences may share a prompt, whose keys are read without being copied. Key positions count from the
start of that prompt. Exponents and log-sum-exps use base 2.

The kernel for key and value gradients has one program per tile of keys. The query kernel must run first, because it
writes the inputs `log_sums` and `deltas`.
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


@triton.jit(do_not_specialize=["count"])
def key_tiles_kernel(
    queries: tl.tensor,
    keys: tl.tensor,
    values: tl.tensor,
    d_outputs: tl.tensor,
    d_keys: tl.tensor,
    d_values: tl.tensor,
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
) -> None:
    """Compute attention's key and value gradients for one tile of keys.

    Args:
        work: A table of five token offsets per tile, whose dtype is used for offset arithmetic. They are the
            first key, the end of its sequence, the start and end of the attending queries, and the gradients'
            destination.
    """
    head = tl.program_id(0) % kv_heads
    item = work + tl.program_id(0) // kv_heads * 5
    first_key, keys_end = tl.load(item), tl.load(item + 1)
    first, end, target = tl.load(item + 2), tl.load(item + 3), tl.load(item + 4)
    key_token = first_key + tl.arange(0, tile_keys)
    key_at = (key_token * kv_heads + head)[:, None] * size + tl.arange(0, size)[None, :]
    is_key = key_token[:, None] < keys_end
    key = tl.load(keys + key_at, is_key, 0.0)
    value = tl.load(values + key_at, is_key, 0.0)
    d_key = tl.zeros([tile_keys, size], tl.float32)
    d_value = tl.zeros([tile_keys, size], tl.float32)
    scale2 = scale * 1.4426950408889634
    queries += head * group * size
    d_outputs += head * group * size
    log_sums += head * count * group
    deltas += head * count * group
    # Tokens from `clear` onward attend to every key in the tile.
    clear = tl.minimum(tl.maximum(first_key + tile_keys, first), end)
    for unmasked in tl.static_range(2):
        if unmasked:
            low, high = clear * group, end * group
        else:
            low, high = first * group, clear * group
        for start in range(low, high, tile_rows):
            rows = start + tl.arange(0, tile_rows).to(first.dtype)
            live = rows < high
            at = (rows // group * (kv_heads * group) + rows % group)[:, None] * size
            at += tl.arange(0, size)[None, :]
            query = tl.load(queries + at, live[:, None], 0.0)
            upstream = tl.load(d_outputs + at, live[:, None], 0.0)
            scores = tl.dot(key, tl.trans(query))
            weights = tl.exp2(scores * scale2 - tl.load(log_sums + rows, live, 0.0)[None, :])
            if not unmasked:
                weights = tl.where(key_token[:, None] * group <= rows[None, :], weights, 0.0)
            d_value = tl.dot(weights.to(upstream.dtype), upstream, d_value)
            d_weights = tl.dot(value, tl.trans(upstream))
            d_scores = weights * (d_weights - tl.load(deltas + rows, live, 0.0)[None, :])
            d_key = tl.dot(d_scores.to(query.dtype), query, d_key)
    key_at += (target - first_key) * kv_heads * size
    tl.store(d_keys + key_at, d_key * scale, is_key)
    tl.store(d_values + key_at, d_value, is_key)
