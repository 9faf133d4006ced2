"""Token counting for text, either with a tokenizer or by estimation."""

from collections.abc import Sequence
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.system.hub_retries import retried
from libra.workloads.formats.estimate import estimated_tokens

CHARS_PER_TOKEN: Final = 4
ESTIMATED: Final = "lengths are estimated from"
"""The prefix of the warning that token counts were estimated without a tokenizer."""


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
        exact = "set workload.tokenizer to count them"
        if source is not None:
            self.note = (
                f"tokens are counted with {'/'.join(Path(source).parts[-2:])}, without a chat template"
            )
        elif by_kind:
            self.note = (
                f"{ESTIMATED} the text's words, digits and marks, and may be off by about 15 %; {exact}"
            )
        else:
            self.note = f"{ESTIMATED} characters / {CHARS_PER_TOKEN}, and may be off by a third; {exact}"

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
