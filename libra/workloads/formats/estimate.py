"""Token count estimation without a tokenizer, based on words, digits and punctuation.

Four characters per token holds only for prose; formulas need about twice as many tokens. Instead, each byte
is weighted by its character class and that of the previous byte. The weights are a least-squares fit to
Qwen's tokenizer on dialogue, documentation, arithmetic, LaTeX, Python, JSON and Chinese.
`benchmarks.accuracy.token_estimate` evaluates them on other text.
"""

import re
import string
from typing import Final

import numpy as np

_CONTINUATION, _LETTER, _CAPITAL, _DIGIT, _SPACE, _NEWLINE, _PUNCTUATION, _ACCENTED, _WIDE = range(9)
"""The byte classes. `_ACCENTED` starts a two-byte UTF-8 character, and `_WIDE` a longer one, as in Chinese."""
_NUM_KINDS: Final = 9
_ASCII: Final = {
    string.ascii_lowercase: _LETTER,
    string.ascii_uppercase: _CAPITAL,
    string.digits: _DIGIT,
    " \t": _SPACE,
    "\r\n": _NEWLINE,
}


def _kind_of(byte: int) -> int:
    if byte >= 0xE0:
        return _WIDE
    if byte >= 0xC0:
        return _ACCENTED
    if byte >= 0x80:
        return _CONTINUATION
    return next((kind for characters, kind in _ASCII.items() if chr(byte) in characters), _PUNCTUATION)


def _hundredths(before: int, kind: int) -> int:
    """Return the weight, in hundredths of a token, of a byte of class `kind` after one of class `before`."""
    if kind in (_LETTER, _CAPITAL):
        # Punctuation often shares a token with the following word.
        in_word = {_LETTER: 1, _CAPITAL: 1, _PUNCTUATION: 58}.get(before, 98)
        return in_word + 4 * (kind == _CAPITAL)
    if kind == _DIGIT:  # Each digit is a token, and so is a space before it.
        return 200 if before == _SPACE else 100
    if kind == _PUNCTUATION:
        return 11 if before == _PUNCTUATION else 112
    if kind == _NEWLINE:
        return 0 if before == _NEWLINE else 66
    if kind == _SPACE:
        return 49 if before == _NEWLINE else 0
    return {_ACCENTED: 158, _WIDE: 75}.get(kind, 0)


_SPECIAL_TOKEN: Final = re.compile(r"<[|\uff5c][^<>\s]{1,30}[|\uff5c]>")
_KINDS: Final = bytes(map(_kind_of, range(256)))
_WEIGHTS: Final = bytes(_hundredths(*divmod(pair, _NUM_KINDS)) for pair in range(256))


def estimated_tokens(text: str) -> float:
    """Estimate the number of tokens in a text. The result is unrounded, so estimates of parts add up."""
    text, num_special = _SPECIAL_TOKEN.subn(" ", text)
    kinds = np.frombuffer((b" " + text.encode(errors="replace")).translate(_KINDS), np.uint8)
    pairs = kinds[:-1] * _NUM_KINDS + kinds[1:]
    return (
        num_special
        + int(np.frombuffer(pairs.tobytes().translate(_WEIGHTS), np.uint8).sum(dtype=np.int64)) / 100
    )
