"""Identifies the first prompts that episodes were really shown, which their tasks need not determine."""

import hashlib
from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from executor.tasks.episodes import Episode


def prompts_by_group(episodes: Iterable[Episode]) -> dict[int, set[str]]:
    """Return digests of each group's different first prompts."""
    found: defaultdict[int, set[str]] = defaultdict(set)
    for episode in episodes:
        if episode.turn_spans:
            tokens = array("q", episode.sequences[0].tokens[: episode.turn_spans[0][0]])
            found[episode.group_id].add(hashlib.blake2b(tokens, digest_size=8).hexdigest())
    return dict(found)


def count_trained(shown: Mapping[int, set[str]], steps: Sequence[Mapping[str, Any]], version: int) -> int:
    """Count the groups with a prompt that one of the steps up to `version` has trained on."""
    trained = {each for row in steps if row["version"] <= version for each in row.get("prompt_digests", ())}
    return sum(not prompts.isdisjoint(trained) for prompts in shown.values())


def mixed_groups_warning(count: int, version: int, is_version_1: bool) -> str:
    """Return the warning about groups whose samples saw different prompts. is_version_1: of the run's folder."""
    fix = "let the prompt depend only on the task, and on the rng of reset"
    if is_version_1:
        fix = "this run keeps an rng for each sample, as when it began, and a new run shares one in a group"
    return (
        f"warning: step {version}: the samples of {count} groups got different first prompts, so their advantages "
        f"may compare different problems; {fix}"
    )
