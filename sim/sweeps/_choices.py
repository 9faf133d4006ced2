"""Keeps a resumed sweep or search on the job that it began with, whatever Libra would choose today."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from libra.config._completion import released
from libra.config._completion.job import complete
from libra.config._completion.real_job import fill_episode_lengths
from libra.config.document import Document
from libra.config.job._origins import fill, stored_choice
from libra.config.resolve import hash_tree
from libra.system._usercode.reads import is_unchanged
from sim.sweeps.config import SWEEP_FILE

CHOSEN: Final = "chosen"
"""A key of `sweep.json`: what Libra chose for each arm. A sweep without it was begun by a release up to 0.5."""
ARMS_INHERIT: Final = "arms_inherit"
"""Another. In a sweep without it, an arm's policy has none of the settings of the experiment's."""
PRESETS_FOLLOW_TASKS: Final = "presets_follow_tasks"
"""Another. In a sweep without it, the preset of a real job depends on whether the job names its replicas."""
OBEYS_NAMES: Final = "obeys_router_names"
"""Another. In a sweep without it, an arm with `load_balance` inherits the strategy of the experiment's alias."""


def without_site(document: Document) -> dict[str, Any]:
    """Where cells run changes none of them: a sweep may resume with a longer time limit, or without Slurm."""
    return {key: value for key, value in document.tree.items() if key != "slurm"}


@dataclass(frozen=True, slots=True)
class Begun:
    """How the sweep in a folder completed its arms. The default is that of a new sweep.

    is_earlier: an earlier release began it, which completed the experiment once, before it applied the axes.
    chosen: by arm, the value and the origin of each key that Libra chose. arms_inherit: see `ARMS_INHERIT`.
    presets_follow_tasks: see `PRESETS_FOLLOW_TASKS`. obeys_names: see `OBEYS_NAMES`.
    """

    is_earlier: bool = False
    chosen: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    arms_inherit: bool = True
    presets_follow_tasks: bool = True
    obeys_names: bool = True

    @classmethod
    def read(cls, directory: Path, document: Document) -> "Begun":
        """Read the folder in which this experiment is to be swept. Another experiment's choices do not count."""
        begun = cls()
        with suppress(OSError, KeyError, TypeError, ValueError):  # Opening the sweep explains such a file.
            described = {**json.loads((directory / SWEEP_FILE).read_bytes())}
            begun = cls(
                is_earlier=CHOSEN not in described,
                arms_inherit=ARMS_INHERIT in described,
                presets_follow_tasks=PRESETS_FOLLOW_TASKS in described,
                obeys_names=OBEYS_NAMES in described,
            )
            if begun.is_earlier:
                return begun
            files = dict(described["inputs"]["files"])
            folder = document.folder_of(("workload", "path"))
            has_same_files = all(is_unchanged(path, digest, folder) for path, digest in files.items())
            if has_same_files and described.get("experiment_hash") == hash_tree(without_site(document)):
                chosen = {arm: dict(each) for arm, each in dict(described[CHOSEN]).items()}
                return replace(begun, chosen=chosen)
        return begun

    def identified(self, document: Document, *, frees_trainer: bool = False) -> Document:
        """Return the experiment by which the folder is known, and to which its axes apply. Raises UserError."""
        document = document.copy()
        if self.is_earlier:
            released.complete(document, finds_split=frees_trainer)
        return document

    def complete_arm(self, arm: str, document: Document, *, frees_trainer: bool = False) -> list[str]:
        """Complete an arm's experiment in place, and return notes. Raises UserError."""
        if self.is_earlier:
            released.price_trained_model(document)
            return []
        for key, (value, origin) in self.chosen.get(arm, {}).items():
            fill(document, {key: value}, stored_choice(origin))
        choose_lengths = fill_episode_lengths if self.presets_follow_tasks else released.keep_earlier_lengths
        return complete(document, frees_trainer=frees_trainer, choose_lengths=choose_lengths)
