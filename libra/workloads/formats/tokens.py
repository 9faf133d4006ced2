"""Token counting for text, either with a tokenizer or by estimation.

The simple estimate, four characters per token, holds only for prose; formulas need about twice as many tokens. So
`estimated_tokens` weights each byte by its character class and that of the previous byte. The weights are a
least-squares fit to Qwen's tokenizer on dialogue, documentation, arithmetic, LaTeX, Python, JSON and Chinese.
`benchmarks.accuracy.token_estimate` evaluates them on other text.
"""

import re
import string
from collections.abc import Sequence
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import numpy as np

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.system.hub_retries import retried

CHARS_PER_TOKEN: Final = 4
ESTIMATED: Final = "estimated_lengths"
"""The code of the warning that token counts were estimated without a tokenizer."""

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


def tokenizer_source(name: str | None, base_dir: Path) -> str | None:
    """Resolve `name` to a tokenizer file under `base_dir`, or return it unchanged if it is not a path."""
    if name is None:
        return None
    path = base_dir / name
    if path.is_dir():
        return str(path / "tokenizer.json")
    return str(path) if path.exists() or name.startswith(".") or path.suffix == ".json" else name


class TokenCounter:
    """Counts tokens with the tokenizer at `source`, or estimates them if `source` is None.

    Args:
        by_kind: Estimate from words, digits and punctuation instead of the character count.

    Raises:
        UserError: If the tokenizer cannot be loaded.
    """

    def __init__(self, source: str | None, *, by_kind: bool = False) -> None:
        self._tokenizer = None if source is None else load_tokenizer(source)
        self._by_kind = by_kind
        self._last = ("", 0.0)
        if source is not None:
            name = "/".join(Path(source).parts[-2:])
            self.finding = Finding.detail(
                "tokenizer", f"tokens are counted with {name}, without a chat template"
            )
        else:
            how = f"characters / {CHARS_PER_TOKEN}, and may be off by a third"
            if by_kind:
                how = "the text's words, digits and marks, and may be off by about 15 %"
            key = "workload.tokenizer"
            self.finding = Finding.warning(
                ESTIMATED, f"lengths are estimated from {how}", f"set {key} to count them", key=key
            )

    @property
    def is_exact(self) -> bool:
        """Whether the counts come from a tokenizer rather than an estimate."""
        return self._tokenizer is not None

    def count(self, texts: Sequence[str]) -> list[float]:
        """Return each text's token count. Estimates are left unrounded so that they can be summed."""
        if not texts:
            return []
        # A group's rollouts are adjacent and share their prompt, so cache the first text's count.
        if texts[0] != self._last[0]:
            self._last = texts[0], self._count(texts[:1])[0]
        return [self._last[1], *self._count(texts[1:])]

    def _count(self, texts: Sequence[str]) -> list[float]:
        if self._tokenizer is None:
            return [
                estimated_tokens(text) if self._by_kind else len(text) / CHARS_PER_TOKEN for text in texts
            ]
        valid = [text.encode(errors="replace").decode() for text in texts]
        return [len(self._tokenizer.encode(text, add_special_tokens=False)) for text in valid]


def load_tokenizer(source: str) -> Any:
    try:
        tokenizers: Any = import_module("tokenizers")
    except ImportError:
        raise UserError(
            "needs the tokenizers package; pip install 'tokenizers<1'", key="workload.tokenizer"
        ) from None
    is_file = source.endswith(".json") or Path(source).is_file()
    try:
        tokenizer = tokenizers.Tokenizer.from_file(source) if is_file else _from_hub(tokenizers, source)
    except Exception as error:  # The library raises plain `Exception`.
        reason = str(error).strip().split("\n")[0][:200]
        raise UserError(
            f"cannot load {source} ({reason}); name a tokenizer.json, a folder with one, or a model on the "
            "Hugging Face Hub",
            key="workload.tokenizer",
        ) from None
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


@lru_cache(maxsize=2)
def _from_hub(tokenizers: Any, name: str) -> Any:
    return retried(lambda: tokenizers.Tokenizer.from_pretrained(name))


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
