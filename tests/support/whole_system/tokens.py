"""The mock model's vocabulary. A generated token names the weights that made it and the context that they saw.

Ids below 256 are characters, which only the environment writes. The model writes words and the marks below.
"""

import re
from types import SimpleNamespace

THINK, THINK_END, STOP = 256, 257, 258
ACTION = "!;"
"""The text of a tool call or an answer. It has two tokens, so an interruption can split it."""
ACTION_BEGIN, ACTION_END = map(ord, ACTION)
QUOTED_ACTION = (THINK, ACTION_BEGIN, ACTION_END, THINK_END)
"""A `<think>` block that mentions an action, which must neither end the turn nor count as a call."""
_TAGS = {THINK: "<think>", THINK_END: "</think>"}
PAYLOAD = "r"
"""A tool's result repeats this character."""
NO_WEIGHTS = -1
"""The version of an engine that has discarded its weights."""
ADAPTER_EFFECT = 0.5
"""How much the trial adapter lowers each scored log-prob."""
_FIRST_WORD = 1000
_WORDS_PER_VERSION = 1000


def digest(tokens, before):
    """Return a hash of a context. before: that of the preceding tokens, or at the start the trajectory's id."""
    for token in tokens:
        before = (before * 31 + token) % 1_000_003
    return before


def word(version, context_digest):
    return _FIRST_WORD + _WORDS_PER_VERSION * (version - NO_WEIGHTS) + context_digest % _WORDS_PER_VERSION


def is_word(token):
    return token >= _FIRST_WORD


def is_generated(token):
    return is_word(token) or token in (STOP, *QUOTED_ACTION)


def action_end(text):
    """Return the index after the first action outside a `<think>` block, or 0 if there is none."""
    visible = re.sub("<think>.*?(</think>|$)", lambda block: " " * len(block[0]), text)
    return visible.index(ACTION) + len(ACTION) if ACTION in visible else 0


def is_complete(turn):
    """Return whether the model ended a turn itself, with a stop token or an action."""
    return STOP in turn or action_end(Tokenizer().decode(turn)) > 0


def version_of(token):
    """Return the version of the weights that generated a word."""
    return (token - _FIRST_WORD) // _WORDS_PER_VERSION + NO_WEIGHTS


def versions_in(samples):
    """Return the version of each word in the trainer's samples."""
    return [version_of(each) for sample in samples for each in sample.tokens.tolist() if is_word(each)]


def logprob(token, version=0):
    """Return a token's log-prob. Only scored sequences, and not sampled ones, depend on the version."""
    return -(token % 8 + 1) / 4 - version


class Tokenizer:
    """As much of a transformers tokenizer as `ChatTokens` uses. Every word reads as `w`."""

    eos_token_id = STOP
    all_special_ids = (STOP,)
    chat_template = "none"

    def __len__(self):
        return 100_000

    def __call__(self, text, **_):
        tags = [token for token, tag in _TAGS.items() if tag == text]
        return SimpleNamespace(input_ids=tags or list(text.encode()))

    def decode(self, token_ids, **_):
        return "".join(
            chr(each) if each < 256 else _TAGS.get(each, "w") for each in token_ids if each != STOP
        )

    def apply_chat_template(self, messages, **_):
        return "".join(each["content"] for each in messages)
