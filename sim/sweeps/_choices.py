"""Makes a resumed sweep or search reuse the settings that Libra chose when it was first started.

This keeps the job the same, even if the current version would choose differently.
"""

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
"""The `sweep.json` key for the settings that Libra chose per variant. Sweeps from release 0.5 or earlier lack it."""
ARMS_INHERIT: Final = "arms_inherit"
"""A `sweep.json` compatibility flag. Without it, a variant's policy inherits no settings from the
experiment's policy.
"""
PRESETS_FOLLOW_TASKS: Final = "presets_follow_tasks"
"""A `sweep.json` compatibility flag. Without it, a training job's workload preset depends on whether the job
specifies its replicas.
"""
OBEYS_NAMES: Final = "obeys_router_names"
"""A `sweep.json` compatibility flag. Without it, a `load_balance` variant inherits the strategy of the
experiment's router alias.
"""


def without_site(document: Document) -> dict[str, Any]:
    """Return the config tree without its `slurm` section, which does not affect results.

    A sweep can thus resume with a longer time limit, or without Slurm.
    """
    return {key: value for key, value in document.tree.items() if key != "slurm"}


@dataclass(frozen=True, slots=True)
class Begun:
    """The defaults that an existing sweep was started with, so that resuming builds the same configs.

    The field defaults describe a new sweep.

    Attributes:
        is_earlier: Whether release 0.5 or earlier started the sweep. Those filled in the config once, before
            applying the axes.
        chosen: The value and origin of each config key that Libra chose automatically, by variant.
        arms_inherit: Whether a variant's policy inherits the experiment's policy settings.
        presets_follow_tasks: Whether a training job's default workload preset is chosen by its task.
        obeys_names: Whether a `load_balance` variant ignores the strategy implied by the experiment's router
            name.
    """

    is_earlier: bool = False
    chosen: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    arms_inherit: bool = True
    presets_follow_tasks: bool = True
    obeys_names: bool = True

    @classmethod
    def read(cls, directory: Path, document: Document) -> "Begun":
        """Load the defaults that the sweep in `directory` was started with.

        Automatically chosen values are reused only if the config (`document`) and its input files are
        unchanged.
        """
        begun = cls()
        # An invalid file is reported when the sweep is opened.
        with suppress(OSError, KeyError, TypeError, ValueError):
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
        """Return a copy of the config in the form that the sweep hashes and applies its axes to.

        Unset values are filled in only for a sweep from an earlier release. `frees_trainer` means that a
        search will size the trainer. Raises UserError if the config is invalid.
        """
        document = document.copy()
        if self.is_earlier:
            released.complete(document, finds_split=frees_trainer)
        return document

    def complete_arm(self, arm: str, document: Document, *, frees_trainer: bool = False) -> list[str]:
        """Fill in the unset config values of variant `arm` in place, reusing the sweep's stored choices.

        `frees_trainer` means that a search will size the trainer. Returns notes for the user, or raises
        UserError.
        """
        if self.is_earlier:
            released.price_trained_model(document)
            return []
        for key, (value, origin) in self.chosen.get(arm, {}).items():
            fill(document, {key: value}, stored_choice(origin))
        choose_lengths = fill_episode_lengths if self.presets_follow_tasks else released.keep_earlier_lengths
        return complete(document, frees_trainer=frees_trainer, choose_lengths=choose_lengths)
