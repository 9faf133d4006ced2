"""The section of a real run's report that shows sample rollouts as text."""

import json
from contextlib import suppress
from html import escape
from pathlib import Path
from typing import Any, Final

_MAX_EPISODES: Final = 4
_MAX_TURNS: Final = 6


def sample_rollouts(directory: Path) -> str:
    """Return HTML that shows rollouts from the first and last files in `samples/`.

    Evaluation samples are preferred to training samples.
    """
    folder = directory / "samples"
    files = sorted(folder.glob("eval-*.jsonl")) or sorted(folder.glob("train-*.jsonl"))
    parts: list[str] = []
    for path in dict.fromkeys(files[:1] + files[-1:]):
        kind, _, number = path.stem.partition("-")
        title = f"{'Evaluation' if kind == 'eval' else 'Training'} samples at step {number.lstrip('0') or 0}"
        episodes = "".join(map(_episode, path.read_bytes().splitlines()[:_MAX_EPISODES]))
        is_open = " open" * (path == files[-1])
        parts.append(f"<details{is_open}><summary>{escape(title)}</summary>{episodes}</details>")
    return "\n".join(parts)


def _episode(line: bytes) -> str:
    with suppress(ValueError, LookupError, TypeError, AttributeError):
        row: dict[str, Any] = json.loads(line)
        scores = "".join(f", {name} {value:g}" for name, value in row.get("reward_parts", {}).items())
        answer = f"; reference: {row['answer']:.200}" if row.get("answer") else ""
        turns = "".join(
            f"{escape(turn['input'])}<b>{escape(turn['output'])}</b>" for turn in row["turns"][:_MAX_TURNS]
        )
        more = f"\n[{len(row['turns']) - _MAX_TURNS} more turns]" if len(row["turns"]) > _MAX_TURNS else ""
        ended = f"; ended: {row.get('ending') or 'unknown'}"
        caption = escape(f"Task {row['task']}: reward {row['reward']:g}{scores}{answer}{ended}")
        return f'<p class="note">{caption}</p><pre style="white-space: pre-wrap">{turns}{more}</pre>'
    return '<p class="note">This sample is damaged.</p>'
