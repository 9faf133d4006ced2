"""Constants for group drafts, a form of speculative decoding that drafts from other rollouts' output.

The executor, the engines, the offline acceptance measurement and the cost model must agree on these values.

The executor sends each turn's output, in chunks of tokens, to every replica that serves rollouts of the same
prompt. An engine indexes each token by the preceding n-grams, both per prompt and across all prompts. To
draft, a sequence looks up the latest occurrence of its last n-grams in that index. The result is used only if
it matches more tokens than a lookup in the sequence's own context.
"""

from typing import Final

NGRAM_SIZES: Final = (16, 8, 4, 2)
WINDOW_TOKENS: Final = max(NGRAM_SIZES)
"""The number of tokens over which matches are compared. A shorter context is padded with its first token."""
CHUNK_TOKENS: Final = 128
DELIVERY_PERIOD_S: Final = 0.25
DELIVERY_DELAY_TOKENS: Final = 128
"""The delay, in tokens sampled per sequence, before the offline acceptance measurement lets other rollouts
draft from a chunk. It equals one delivery period at 500 tokens per second.
"""
