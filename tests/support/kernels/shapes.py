"""Model shapes that differ in all that a kernel is compiled for."""

from dataclasses import replace

from executor.trainer.models.shape import ModelShape

QWEN3_4B = ModelShape(36, 2560, 32, 8, 128, 9728, 151936, True, 0, 0, False, 1e6, 1e-6, 40960)
SMOLLM2 = replace(
    QWEN3_4B, hidden_size=576, num_heads=9, num_kv_heads=3, head_dim=64, ffn_size=1536, qk_norm=False
)
SMALL = {
    "four heads of 128 in a group": replace(
        QWEN3_4B, hidden_size=96, num_heads=4, num_kv_heads=1, ffn_size=520
    ),
    "three heads of 64 without a norm": replace(SMOLLM2, num_heads=6, num_kv_heads=2),
    "no groups": replace(QWEN3_4B, hidden_size=64, num_heads=2, num_kv_heads=2, head_dim=64, ffn_size=64),
}
