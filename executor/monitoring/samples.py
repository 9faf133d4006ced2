"""Writes episodes as text: `samples/train-000012.jsonl` and `samples/eval-000010.jsonl`, one episode per line."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from executor.tasks.episodes import Episode
from executor.tasks.prompts.chat import ChatTokens
from libra.config.executor.block import LoggingConfig
from libra.system.secrets.removing import without_secrets


class SampleWriter:
    """A writer of sample episodes to one JSONL file per step.

    On creation, it deletes the files after `start_version`, because a resumed run repeats those steps.
    """

    def __init__(self, folder: Path, tokens: ChatTokens, config: LoggingConfig, start_version: int) -> None:
        self._folder = folder
        self._tokens = tokens
        self._config = config
        for version, path in (*self._files("train"), *self._files("eval")):
            if version > start_version:
                path.unlink()

    def write(self, kind: Literal["train", "eval"], version: int, episodes: Sequence[Episode]) -> None:
        """Write an evenly spaced subset of `episodes` to the step's sample file.

        The subset is not random, so every evaluation shows the same tasks.
        """
        count = min(self._config.samples, len(episodes))
        if not count:
            return
        rows = (self._row(episodes[i * len(episodes) // count]) for i in range(count))
        text = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        self._folder.mkdir(exist_ok=True)
        (self._folder / f"{kind}-{version:06d}.jsonl").write_text(
            without_secrets(text), encoding="utf-8", errors="replace"
        )
        for _, path in self._files(kind)[1 : -self._config.keep_sample_files]:
            path.unlink()

    def _files(self, kind: str) -> list[tuple[int, Path]]:
        named = ((path.stem.removeprefix(f"{kind}-"), path) for path in self._folder.glob(f"{kind}-*.jsonl"))
        return sorted((int(number), path) for number, path in named if number.isdecimal())

    def _row(self, episode: Episode) -> dict[str, Any]:
        turns: list[dict[str, Any]] = []
        numbers = {id(each): number for number, each in enumerate(episode.sequences)}
        positions = [0] * len(numbers)
        for turn in episode.turns:
            sequence, start, end = turn.sequence, turn.start, turn.end
            number = numbers[id(sequence)]
            turns.append(
                {
                    "input": self._text(sequence.tokens[positions[number] : start]),
                    "output": self._text(sequence.tokens[start:end]),
                    "output_tokens": end - start,
                    "finish_reason": turn.finish_reason,
                    **({"sequence": number} if episode.num_agent_retries is not None else {}),
                }
            )
            positions[number] = end
        return {
            "task": getattr(episode.task, "prompt_id", None),
            "sample": episode.sample_index,
            "reward": float(episode.reward),
            "ending": episode.ending,
            **({"after_action_tokens": episode.after_action_tokens} if episode.after_action_tokens else {}),
            **({"reward_parts": dict(episode.scores.parts)} if episode.scores.parts else {}),
            **({"logged": dict(episode.scores.columns)} if episode.scores.columns else {}),
            "answer": self._shortened(str(getattr(episode.task, "answer", ""))),
            "turns": turns,
        }

    def _text(self, token_ids: Sequence[int]) -> str:
        return self._shortened(self._tokens.decode(token_ids, special=True))

    def _shortened(self, text: str) -> str:
        limit = self._config.max_sample_characters
        omitted = len(text) - limit
        if omitted <= 0:
            return text
        return f"{text[: limit // 2]}[... {omitted:,} characters omitted ...]{text[limit // 2 + omitted :]}"
