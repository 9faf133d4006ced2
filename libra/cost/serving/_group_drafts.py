"""Constants for group drafts, a form of speculative decoding that drafts from other rollouts' output.

The driver, the engines, the replay and the cost model must agree on these values.

The driver splits each turn's output into chunks, and sends them to every replica that serves the group. An
engine indexes each token by the preceding n-grams, both per prompt and across all prompts. A sequence drafts
from the latest indexed occurrence of one of its last n-grams, if that match is longer than the one in its own
context.
"""

from typing import Final

NGRAM_SIZES: Final = (16, 8, 4, 2)
WINDOW_TOKENS: Final = max(NGRAM_SIZES)
"""The number of tokens over which matches are compared. A shorter context is padded with its first token."""
CHUNK_TOKENS: Final = 128
DELIVERY_PERIOD_S: Final = 0.25
DELIVERY_DELAY_TOKENS: Final = 128
"""The delay, in tokens sampled per sequence, before a replay makes a chunk available for drafting. It equals
one delivery period at 500 tokens per second.
"""
