"""A Triton kernel for attention's key and value gradients, with one program per tile of keys.

The kernel in `query_tiles` must run first, because it writes the inputs `log_sums` and `deltas`. That module
also documents the row layout.
"""

import triton
import triton.language as tl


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
