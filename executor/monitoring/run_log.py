"""Logs the results of evaluations and train steps, and summarizes them when the run ends."""

import json
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, Literal

from executor.backend.prompt_digests import count_trained, prompts_by_group
from executor.monitoring.dashboards import Dashboard
from executor.monitoring.held_out import HeldOut
from executor.monitoring.models import keep_samples
from executor.tasks.environments.data_source import source_of
from executor.tasks.episodes import Episode, mean_values, truncated_fraction
from executor.tasks.outcomes import Penalized
from executor.tasks.prompts.chat import ChatTokens
from libra.config.executor.block import ExecutorConfig, LoggingConfig
from libra.core.ids import Ending
from libra.job.resolved import hash_tree
from libra.migrations.run_folder import changed_weights
from libra.record.learning import (
    EVAL_FILE,
    OTHER_CURVES,
    STEPS_FILE,
    curve_of,
    describe_agent_calls,
    describe_sources,
    failures_of,
    last_curve,
    left_out_of,
    read_curve,
    unusual_endings,
)
from libra.record.summary.metrics import UNNAMED
from libra.system import atomic
from libra.system.secrets import without_secrets


class RunLog:
    """A logger of train steps and evaluations to dashboards, sample files and `eval.jsonl`.

    Results after `start_version` are discarded, because a resumed run repeats those steps.

    Args:
        curve: The index of the current evaluation curve. Evaluations are compared only within a curve, where
            they share tasks and settings.
    """

    def __init__(
        self,
        root: Path,
        config: ExecutorConfig,
        start_version: int,
        tokens: ChatTokens,
        dashboards: Sequence[Dashboard],
        curve: int = 0,
    ) -> None:
        self._curve = curve
        self._has_warned_of_prompts = False
        self._root = root
        self._config = config
        self._evaluations = [row for row in read_curve(root / EVAL_FILE) if row["version"] <= start_version]
        if (root / EVAL_FILE).exists():
            self._write_evaluations()
        self._samples = SampleWriter(root / "samples", tokens, config.logging, start_version)
        self._dashboards = dashboards
        self._seen: dict[str, dict[str, int]] = {"dropped": {}, "limits": {}}
        for row in read_curve(root / STEPS_FILE):
            self.add_step(row)
        for row in self._evaluations:
            self._plot_evaluation(row)

    @property
    def last_evaluated(self) -> int | None:
        """The newest evaluated weight version, or None if none was evaluated with the current settings.

        Changed settings start a new evaluation curve, which needs its own first point.
        """
        last = self._evaluations[-1] if self._evaluations else None
        return last["version"] if last and curve_of(last) == self._curve else None

    @property
    def last_evaluation(self) -> Mapping[str, Any]:
        """The newest row of `eval.jsonl`, which must not be empty."""
        return self._evaluations[-1]

    def add_step(self, row: Mapping[str, Any]) -> None:
        """Send a row of `steps.jsonl` to the dashboards."""
        self._plot("train", row)
        self._plot("trainer", {**row.get("figures", {}), "version": row["version"]})
        if row.get("agent_calls"):
            self._plot("agent_calls", {**row["agent_calls"], "version": row["version"]})
        for name, seen in self._seen.items():
            if name in row:
                seen |= dict.fromkeys(row[name], 0)
                self._plot(name, {**seen, **row[name], "version": row["version"]})

    def add_batch(self, version: int, episodes: Sequence[Episode]) -> None:
        """Dump samples of a train step's episodes, and save excerpts for verifying the final model."""
        keep_samples(self._root, episodes)
        self._samples.write("train", version, episodes)

    def add_evaluation(
        self, held_out: HeldOut, version: int, episodes: Sequence[Episode], duration_s: float
    ) -> str:
        """Record an evaluation and return a line for the terminal."""
        finished = [episode for episode in episodes if episode.finished]
        played = [episode for episode in episodes if episode.finished or episode.error]
        shown = prompts_by_group(finished)
        row: dict[str, Any] = {
            "version": version,
            "curve": self._curve,
            **scores_of(episodes, self.lowest_reward()),
            "output_tokens_mean": fmean(episode.num_output_tokens for episode in played),
            "after_action_tokens_mean": fmean(episode.after_action_tokens for episode in played),
            "turns_mean": fmean(len(episode.turns) for episode in played),
            "truncated_fraction": truncated_fraction(played),
            "endings": dict(Counter(episode.ending for episode in episodes if episode.ending)),
            "num_too_long": len({each.group_id for each in episodes} - {each.group_id for each in played}),
            "num_at_limit": sum(
                isinstance(each.outcome, Penalized) and bool(each.outcome.limit) for each in finished
            ),
            "num_overlapping": self._overlap(held_out, shown, version),
            "n_samples": self._config.evaluation.n_samples,
            "temperature": self._config.evaluation.temperature,
            "source": held_out.source,
            "duration_s": duration_s,
        }
        if parts := mean_values([each.scores.parts for each in finished]):
            row["reward_parts"] = parts
        if (baseline := held_out.baseline_reward) is not None:
            row["baseline_reward"] = baseline
        if len(finished) == len(episodes):
            row["prompts_digest"] = hash_tree([sorted(shown[task]) for task in sorted(shown)])[:16]
            self._check_prompts(row)
        self._samples.write("eval", version, finished)
        self._plot_evaluation(row)
        self._evaluations.append(row)
        self._write_evaluations()
        skipped = f" ({row['num_too_long']:,} more are too long)" if row["num_too_long"] else ""
        skipped += f" ({failures})" if (failures := failures_of(row)) else ""
        skipped += (
            f" ({row['num_at_limit']:,} episodes ended at a limit without a reward)"
            if row["num_at_limit"]
            else ""
        )
        skipped += f" ({row['num_overlapping']:,} were trained on)" if row["num_overlapping"] else ""
        sources = f" | {means}" if (means := describe_sources(row)) else ""
        ended = f" | {shares}" if (shares := unusual_endings(row["endings"])) else ""
        return (
            f"evaluation of step {version}: reward {row['reward_mean']:.3f} +/- {row['reward_stderr']:.3f} on "
            f"{row['num_tasks']:,} tasks{skipped}{sources} | {row['output_tokens_mean']:.1f} tokens | "
            f"{row['truncated_fraction']:.0%} truncated{ended} | {duration_s:.1f} s"
        )

    def lowest_reward(self) -> float:
        """Return the most that a failed evaluation episode may score.

        This is `executor.limit_reward` (0 if unset), or any lower score that failures got in comparable evaluations.
        """
        earlier = (row for row in self._evaluations if curve_of(row) == self._curve)
        return min(
            [self._config.limit_reward or 0.0, *(row.get("unsolved_reward", math.inf) for row in earlier)]
        )

    def _overlap(self, held_out: HeldOut, shown: Mapping[int, set[str]], version: int) -> int:
        """Return how many evaluation tasks have been trained on.

        `shown` has each task's prompt hashes. If some train steps logged no hashes, the result is at least the
        number of tasks whose text is in the training set.
        """
        steps = read_curve(self._root / STEPS_FILE)
        by_text = 0 if all("prompt_digests" in row for row in steps) else held_out.num_overlapping
        return max(by_text, count_trained(shown, steps, version))

    def _check_prompts(self, row: Mapping[str, Any]) -> None:
        earlier = [
            each for each in self._evaluations if curve_of(each) == self._curve and "prompts_digest" in each
        ]
        if (
            earlier
            and earlier[-1]["prompts_digest"] != row["prompts_digest"]
            and not self._has_warned_of_prompts
        ):
            self._has_warned_of_prompts = True
            logging.getLogger(__name__).warning(
                "warning: the evaluations of steps %d and %d showed different first prompts, so they may not be "
                "comparable; let the prompt depend only on the task, and on the rng of reset",
                earlier[-1]["version"],
                row["version"],
            )

    def summary(self) -> list[str]:
        """Return the end-of-run summary lines, which cover all attempts."""
        lines: list[str] = []
        if len(self._evaluations) > 1:
            curve = last_curve(self._evaluations)
            ends = curve[:1] + curve[1:][-1:]
            rewards = ", ".join(
                f"{row['reward_mean']:.3f} at step {row['version']}"
                + (f" ({left_out} left out)" if (left_out := left_out_of(row)) else "")
                + (f" ({failures})" if (failures := failures_of(row)) else "")
                for row in ends
            )
            rewards += OTHER_CURVES if len(curve) < len(self._evaluations) else ""
            lines.append(f"evaluation reward: {rewards} ({self._root / EVAL_FILE})")
            if (baseline := ends[-1].get("baseline_reward")) is not None:
                lines.append(
                    f"baseline: the best policy that ignores the question earns {baseline:.3f}; the model is "
                    f"{ends[-1]['reward_mean'] - baseline:+.3f} from that"
                )
        rows = read_curve(self._root / STEPS_FILE)
        if calls := describe_agent_calls(rows):
            lines.append(f"agents: {calls}")
        steps = [row.get("figures", {}) for row in rows]
        if steps and not any(map(changed_weights, steps)):
            if self._config.trainer.optimizer.lr == 0:
                why = "the learning rate is 0"
            elif any(step.get("num_tokens") for step in steps):
                why = f"see grad_norm and lr in {self._root / STEPS_FILE}"
            else:
                why = "within every group all rewards were equal"
            lines.append(f"warning: no step changed a weight: {why}")
        return lines

    def _plot_evaluation(self, row: Mapping[str, Any]) -> None:
        self._plot(f"eval_{curve_of(row)}" if curve_of(row) else "eval", row)

    def _plot(self, section: str, row: Mapping[str, Any]) -> None:
        parts = {f"reward/{name}": value for name, value in row.get("reward_parts", {}).items()}
        parts |= {f"logged/{name}": value for name, value in (row.get("logged") or {}).items()}
        parts |= {f"source/{name}": each["reward_mean"] for name, each in row.get("sources", {}).items()}
        if endings := row.get("endings"):
            parts |= {f"ended/{each}": endings.get(each, 0) / sum(endings.values()) for each in Ending}
        metrics = {
            f"{section}/{name}": float(value)
            for name, value in {**row, **parts}.items()
            if name not in ("version", "curve") and isinstance(value, int | float) and math.isfinite(value)
        }
        for dashboard in self._dashboards:
            dashboard.log(row["version"], metrics)

    def _write_evaluations(self) -> None:
        path = self._root / EVAL_FILE
        partial = path.with_suffix(".partial")
        atomic.write_file(path, "".join(json.dumps(row) + "\n" for row in self._evaluations), partial=partial)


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

        The subset is not random, so evaluations in which the same episodes finish show the same tasks.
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


def scores_of(episodes: Sequence[Episode], lowest_reward: float) -> dict[str, Any]:
    """Return an evaluation's reward statistics, as fields for `eval.jsonl`.

    A failed episode counts as unsolved. It gets `lowest_reward`, or the lowest reward of any other episode if
    that is less, so that failing never beats a wrong answer. Overlong prompts are excluded.
    """
    played = [episode for episode in episodes if episode.finished or episode.error]
    unsolved = min([lowest_reward, *(episode.reward for episode in played if episode.finished)])
    scores = _scores(played, unsolved) | {"unsolved_reward": unsolved}
    by_source = _grouped(played, lambda episode: source_of(episode) or UNNAMED)
    if len(by_source) > 1:
        scores["sources"] = {name: _scores(by_source[name], unsolved) for name in sorted(by_source)}
    return scores


def _scores(episodes: Sequence[Episode], unsolved_reward: float) -> dict[str, Any]:
    def means_by(key: Callable[[Episode], Hashable]) -> list[float]:
        return [
            fmean(each.reward if each.finished else unsolved_reward for each in members)
            for members in _grouped(episodes, key).values()
        ]

    tasks = means_by(lambda episode: episode.group_id)
    # Repeated rows share a task object, and count as one question.
    questions = means_by(lambda episode: id(episode.task))
    return {
        "reward_mean": fmean(tasks),
        "reward_stderr": stdev(questions) / len(questions) ** 0.5 if len(questions) > 1 else 0.0,
        "num_tasks": len(tasks),
        "num_failed": sum(map(_has_failed, episodes)),
    }


def _has_failed(episode: Episode) -> bool:
    return not episode.finished or (isinstance(episode.outcome, Penalized) and episode.outcome.is_fault)


def _grouped(episodes: Sequence[Episode], key: Callable[[Episode], Any]) -> dict[Any, list[Episode]]:
    groups: defaultdict[Any, list[Episode]] = defaultdict(list)
    for episode in episodes:
        groups[key(episode)].append(episode)
    return groups
