"""Hashes of episodes' actual first prompts, which can differ even for the same task."""

import hashlib
from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from executor.tasks.episodes import Episode


def prompts_by_group(episodes: Iterable[Episode]) -> dict[int, set[str]]:
    """Return the hashes of each group's distinct first prompts."""
    found: defaultdict[int, set[str]] = defaultdict(set)
    for episode in episodes:
        if episode.turns:
            tokens = array("q", episode.sequences[0].tokens[: episode.turns[0].start])
            found[episode.group_id].add(hashlib.blake2b(tokens, digest_size=8).hexdigest())
    return dict(found)


def count_trained(shown: Mapping[int, set[str]], steps: Sequence[Mapping[str, Any]], version: int) -> int:
    """Count the evaluation groups whose prompt was trained on in a step up to `version`.

    Args:
        shown: Each evaluation group's prompt hashes. `steps` has those of each train step.
    """
    trained = {each for row in steps if row["version"] <= version for each in row.get("prompt_digests", ())}
    return sum(not prompts.isdisjoint(trained) for prompts in shown.values())


def mixed_groups_warning(count: int, version: int, shares_problems: bool) -> str:
    """Return the warning about groups whose samples got different first prompts.

    Args:
        shares_problems: Whether a group's episodes get the same RNG seed for the environment's `reset`.
    """
    fix = "let the prompt depend only on the task, and on the rng of reset"
    if not shares_problems:
        fix = "this run keeps an rng for each sample, as when it began, and a new run shares one in a group"
    return (
        f"warning: step {version}: the samples of {count} groups got different first prompts, so their advantages "
        f"may compare different problems; {fix}"
    )
