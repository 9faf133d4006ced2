"""Builds test cases for remaining-length predictors, one per tool return in a trace, and scores the predictions."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

from libra.core.errors import UserError
from libra.core.ids import PromptId, ToolStatus
from libra.policies.prediction.history import CompletedTrajectory, ToolReturn
from libra.workloads.check import drain, open_trace
from libra.workloads.synthetic import PresetWorkload, SyntheticSource, preset_of
from libra.workloads.table import TOOL_STATUS_CODES, Chunk, Floats, Ints
from libra.workloads.turn_columns import NO_TASKS

_STATUSES = tuple(ToolStatus(code) for code in TOOL_STATUS_CODES)


@dataclass(frozen=True)
class Asked:
    """The trajectories on which remaining-length predictors are evaluated.

    Attributes:
        chunk: For each trajectory, the index of the block in which it was generated or read.
        num_cut: The number of trajectories truncated at the context limit (synthetic workloads only).
    """

    trajectories: tuple[CompletedTrajectory, ...]
    chunk: tuple[int, ...]
    num_cut: int = 0
    notes: tuple[str, ...] = ()

    def by_prompt(self) -> dict[PromptId, list[int]]:
        """Return the trajectory indices of each prompt, in order of first appearance."""
        found: dict[PromptId, list[int]] = {}
        for position, each in enumerate(self.trajectories):
            found.setdefault(each.prompt_id, []).append(position)
        return found


@dataclass(frozen=True)
class Rows:
    """Features and targets for length prediction, with one row per tool return, in trajectory order.

    Attributes:
        who: The trajectory index.
        turn: The number of tool returns so far, from 1.
        ok: Whether the call succeeded.
        payload: The tool result's size class (0, 1 or 2).
        remaining: The remaining output tokens.
    """

    who: Ints
    prompt: Ints
    turn: Ints
    tool: Ints
    ok: Ints
    payload: Ints
    remaining: Floats


def read_trace(path: Path, prompt_from: str | None) -> Asked:
    """Load trajectories from any trace or run that `python -m sim check` accepts.

    Args:
        prompt_from: A regex whose first group extracts the prompt from a trajectory's name.

    Raises:
        UserError: If the input is invalid, has no tool returns, or has only one trajectory per prompt.
    """
    opened = open_trace(path)
    chunks = drain(opened.source)
    notes = [str(each) for each in opened.findings if each.code == NO_TASKS.code]
    prompts: list[int] = [prompt for chunk in chunks for prompt in chunk.prompt_id.tolist()]
    if prompt_from is not None:
        notes.clear()
        prompts = _prompts_by_name([name for chunk in chunks for name in chunk.source_id], prompt_from)
    asked = _collect_trajectories(chunks, prompts, notes)
    if not any(each.returns for each in asked.trajectories):
        raise UserError(f"{path}: no tool return, so there is nothing to ask; give a trace of several turns")
    if all(len(members) == 1 for members in asked.by_prompt().values()):
        fix = "take prompts from names by --prompt-from" if notes else "give a trace of several a prompt"
        raise UserError(f"{path}: no two trajectories of a prompt, so nobody has siblings to hear of; {fix}")
    return asked


def make_preset(workload: PresetWorkload, *, seed: int, n_samples: int) -> Asked:
    """Generate the trajectories of a synthetic workload preset."""
    chunks = drain(SyntheticSource(workload, seed=seed, n_samples=n_samples))
    cap = preset_of(workload).max_context_tokens
    ends = [chunk.first_turn[1:] - 1 for chunk in chunks]
    num_cut = sum(
        int((chunk.prompt_tokens[end] + chunk.output_tokens[end] >= cap).sum())
        for chunk, end in zip(chunks, ends, strict=True)
    )
    return _collect_trajectories(
        chunks, [prompt for chunk in chunks for prompt in chunk.prompt_id.tolist()], (), num_cut
    )


def rows_of(asked: Asked, payload_limits: tuple[float, float]) -> Rows:
    """Build a table with the features and the remaining output tokens at every tool return.

    Args:
        payload_limits: The maximum tokens of a small and of a medium tool result.
    """
    tools: dict[str, int] = {}
    table = [
        (
            who,
            each.prompt_id,
            turn,
            tools.setdefault(returned.tool, len(tools)),
            returned.status == ToolStatus.SUCCESS,
            (returned.payload_tokens > payload_limits[0]) + (returned.payload_tokens > payload_limits[1]),
            each.output_tokens - returned.output_tokens,
        )
        for who, each in enumerate(asked.trajectories)
        for turn, returned in enumerate(each.returns, start=1)
    ]
    columns = np.array(table, dtype=np.int64).T
    return Rows(*columns[:-1], remaining=columns[-1].astype(np.float64))


def _collect_trajectories(
    chunks: Sequence[Chunk], prompts: Sequence[int], notes: Sequence[str], num_cut: int = 0
) -> Asked:
    found: list[CompletedTrajectory] = []
    for chunk in chunks:
        firsts = chunk.first_turn.tolist()
        for start, end in pairwise(firsts):
            so_far = np.cumsum(chunk.output_tokens[start:end]).tolist()
            returns = tuple(
                ToolReturn(chunk.tool_names[tool], _STATUSES[status], payload, tokens)
                for tool, status, payload, tokens in zip(
                    chunk.tool[start : end - 1].tolist(),
                    chunk.tool_status[start : end - 1].tolist(),
                    chunk.payload_tokens[start : end - 1].tolist(),
                    so_far[:-1],
                    strict=True,
                )
            )
            prompt = PromptId(prompts[len(found)])
            found.append(CompletedTrajectory(prompt, int(chunk.prompt_tokens[start]), so_far[-1], returns))
    index = tuple(i for i, chunk in enumerate(chunks) for _ in range(chunk.num_trajectories))
    return Asked(tuple(found), index, num_cut, tuple(notes))


def _prompts_by_name(names: Sequence[str], pattern: str) -> list[int]:
    try:
        compiled = re.compile(pattern)
    except re.error as error:
        raise UserError(f"--prompt-from {pattern!r}: no regular expression ({error})") from None
    if compiled.groups < 1:
        raise UserError(f"--prompt-from {pattern!r}: needs a group in brackets, for example '^(.*)_[0-9]+$'")
    index: dict[str, int] = {}
    prompts: list[int] = []
    for name in names:
        match = compiled.search(name)
        if match is None or match[1] is None:
            raise UserError(f"--prompt-from {pattern!r}: does not match trajectory {name!r}; widen it")
        prompts.append(index.setdefault(match[1], len(index)))
    return prompts


@dataclass(frozen=True)
class Answers:
    """The predicted remaining-length bucket (`guess`) at each tool return.

    `mean` and `p90` are the buckets of the predicted mean and P90, or None if the predictor gives only a
    bucket.
    """

    guess: Ints
    mean: Ints | None
    p90: Ints | None


@dataclass(frozen=True)
class Score:
    """The accuracy of a remaining-length predictor, as fractions that are NaN if undefined.

    Attributes:
        hit: How often the predicted bucket is correct.
        hit_error: The standard error of `hit`, clustered by prompt.
        agree: How often the predicted mean and P90 share a bucket, which C-MLFQ requires to move a
            trajectory.
        hit_agreed: The accuracy in those cases.
    """

    hit: float
    hit_error: float
    agree: float
    hit_agreed: float


def bucket_of(tokens: Floats, edges: tuple[float, ...]) -> Ints:
    """Return the bucket index of each token count. `edges` are inclusive upper bounds."""
    return np.searchsorted(np.array(edges), tokens, side="left").astype(np.int64)


def score(answers: Answers, truth: Ints, prompt: Ints) -> Score:
    """Score predicted length buckets against `truth`, which must not be empty.

    `prompt` holds each prediction's prompt ID.
    """
    right = answers.guess == truth
    agree = hit_agreed = math.nan
    if answers.mean is not None and answers.p90 is not None:
        agreed = answers.mean == answers.p90
        agree = float(agreed.mean())
        hit_agreed = float((answers.mean == truth)[agreed].mean()) if agreed.any() else math.nan
    return Score(float(right.mean()), clustered_error(right.astype(np.float64), prompt), agree, hit_agreed)


def clustered_error(values: Floats, prompt: Ints) -> float:
    """Return the standard error of the mean of `values`, clustered by prompt."""
    _, index = np.unique(prompt, return_inverse=True)
    return float(np.sqrt((np.bincount(index, values - values.mean()) ** 2).sum()) / len(values))


def terciles(remaining: Floats) -> tuple[float, ...]:
    """Return the terciles of the remaining lengths, to two significant digits and deduplicated.

    They are the edges of three buckets with a third of the test cases each, or of fewer if edges coincide.
    """
    edges = [float(f"{np.quantile(remaining, share):.2g}") for share in (1 / 3, 2 / 3)]
    return tuple(sorted(set(edges)))
