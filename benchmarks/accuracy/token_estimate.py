"""Score the estimate of tokens against a real tokenizer.

    python -m benchmarks.accuracy.token_estimate TOKENIZER PATTERN [PATTERN ...]

TOKENIZER is a `tokenizer.json` or a model on the Hugging Face Hub. Each pattern names the files of one kind of text,
such as `'/usr/include/*.h'`. Of a JSON Lines file, the `completion` of each row is taken.
"""

import argparse
import glob
import json
import random
from pathlib import Path
from typing import Final

from libra.workloads.formats.tokens import TokenCounter

_NUM_TEXTS: Final = 200
_MOST_CHARS: Final = 6000


def texts_in(file: Path) -> list[str]:
    """Return the completions of a dump, or the beginning of any other file."""
    content = file.read_text(errors="ignore")
    if file.suffix != ".jsonl":
        return [content[:_MOST_CHARS]]
    return [json.loads(line).get("completion", "") for line in content.splitlines()]


def main() -> None:
    """Print the error of each estimate on each kind of text."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.token_estimate", description=__doc__)
    parser.add_argument("tokenizer")
    parser.add_argument("patterns", nargs="+")
    args = parser.parse_args()
    exact = TokenCounter(args.tokenizer)
    estimates = {"estimate": TokenCounter(None, by_kind=True), "characters / 4": TokenCounter(None)}
    for pattern in args.patterns:
        files = map(Path, sorted(glob.glob(pattern, recursive=True)))
        texts = [text for file in files if file.is_file() for text in texts_in(file)]
        if not any(texts):
            parser.error(f"no text matches {pattern}")
        texts = random.Random(0).sample(texts, min(_NUM_TEXTS, len(texts)))
        counted = sum(exact.count(texts))
        errors = [f"{name} {sum(each.count(texts)) / counted - 1:+.1%}" for name, each in estimates.items()]
        print(f"{pattern}: {counted:,.0f} tokens; {', '.join(errors)}")


if __name__ == "__main__":
    main()
