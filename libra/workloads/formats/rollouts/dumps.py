"""The registry of frameworks' rollout dump formats, and discovery of the dumps in a training run's folder."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final, Protocol

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.system.tables.names import find_name, listed
from libra.system.tables.streams import SUFFIXES, data_suffix, is_table
from libra.workloads.formats.rollouts import areal, nemo_rl, prime_rl, skyrl
from libra.workloads.formats.rollouts.record import Rollout
from libra.workloads.formats.rollouts.text import Texts

FROM_NAMES: Final = Finding.detail("steps_from_names", "steps are taken from the names of the files")
_PRIME_STEP: Final = r"step_\d+/"
_LAYOUTS: Final = (
    # prime-rl: `all` has every episode that took time, and `effective` only those used for training.
    rf"(?P<run>.*?){_PRIME_STEP}train/all/traces\.jsonl",
    rf"(?P<run>.*?){_PRIME_STEP}train/effective/traces\.jsonl",
    rf"(?P<run>.*?){_PRIME_STEP}train_rollouts\.jsonl",
    r"(?P<run>(?:.*/)?rollout/|)\d+/\d+\.jsonl",  # AReaL
    r"(?P<run>.*?)train_data_step\d+\.jsonl",  # NeMo RL
    r"(?P<run>.*?)global_step_\d+_evals/(?!aggregated_results)[^/]+\.jsonl",  # SkyRL
    r"(?P<run>(?:.*/)?rollout_data/|)\d+\.pt",  # slime
    r"(?P<run>.*?)completions_\d+\.parquet",  # TRL
    r"(?P<run>.*/)\d+\.jsonl",  # verl
    r"(?P<run>.*?completions)_\d+_[0-9a-f]+\.table\.json",  # W&B, where TRL's table is one of several
    r"(?P<run>.*?)_\d+_[0-9a-f]+\.table\.json",
)
"""Patterns for the relative paths of rollout dumps, in search order. Files with the same `run` capture belong
to one run.
"""
_VALIDATION: Final = re.compile(r"(?:^|[_-])(?:val|valid|validation|eval|evals|evaluation)(?:[_-]|$)", re.I)
_STEP: Final = re.compile(
    r"(?:^|/)(?:\d+_)?(?:[a-z_-]*(?:step|iter|iteration|rollouts?|completions)[_-]?)(\d+)(?:_evals)?(?:\.[a-z.]+$|/)"
    r"|(?:^|/)(\d+)\.[a-z.]+$|_(\d+)_[0-9a-f]+\.table\.json$",
    re.I,
)


class Dump(Protocol):
    """The interface of a module that reads one RL framework's rollout dumps."""

    @property
    def NAME(self) -> str:  # noqa: N802
        """The name of the format."""
        ...

    @property
    def KEYS(self) -> tuple[str, ...]:  # noqa: N802
        """The record keys that identify this format."""
        ...

    @property
    def ALSO_READ(self) -> tuple[str, ...]:  # noqa: N802
        """The record keys that the reader uses in addition to `KEYS`."""
        ...

    @property
    def HAS_BATCHES(self) -> bool:  # noqa: N802
        """Whether the rollouts dumped for a train step are that step's training batch.

        Otherwise they are the rollouts that finished while that step's weights were being served.
        """
        ...

    def read(self, record: Any, texts: Texts) -> Rollout:
        """Parse one dump record into a rollout, raising `BadMessage` if it is malformed."""
        ...


_ALL: Final[tuple[Dump, ...]] = (areal, nemo_rl, prime_rl, skyrl)
DUMPS: Final = {each.NAME: each for each in _ALL}


def dump_with(names: Collection[str]) -> str | None:
    """Return the name of the dump format whose identifying keys are all in `names`, or None."""
    return next(
        (name for name, each in DUMPS.items() if all(find_name(key, names) for key in each.KEYS)), None
    )


def data_files(folder: Path) -> list[Path]:
    """Return the rollout dumps in a training run's folder, or otherwise its plain data files.

    Raises:
        UserError: If the folder contains several runs, or files that may be copies of each other.
    """
    tables = list(filter(is_table, folder.iterdir()))
    own = [path for path in tables if data_suffix(path) in SUFFIXES]
    # Their readers refuse them by name.
    others = [path for path in tables if data_suffix(path) not in SUFFIXES]
    if own and all(step_of(path) and ".table." not in path.name for path in own):
        steps = [*own, *filter(step_of, others)]
        return _each_once(list(_without_validation({path: path.name for path in steps})))
    paths = {path.relative_to(folder).as_posix().removesuffix(".gz"): path for path in folder.rglob("*")}
    for layout in map(re.compile, _LAYOUTS):
        found = {path: match["run"] for name, path in paths.items() if (match := layout.fullmatch(name))}
        found = _without_validation(found)
        runs = sorted(set(found.values()))
        if len(runs) > 1:
            raise UserError(
                f"{folder}: has rollouts of {len(runs)} runs or tables ({listed(runs)})",
                fix="name a folder that has only one",
            )
        if found:
            return _each_once(list(found))
    return _each_once([*own, *others, *folder.glob("*/subagents/*.jsonl")])


def _each_once(files: list[Path]) -> list[Path]:
    """Return `files`, or raise `UserError` if two have the same name apart from the suffix, and may be copies."""
    first: dict[Path, Path] = {}
    for file in sorted(files):
        other = first.setdefault(file.with_name(Path(file.name.removesuffix(".gz")).stem), file)
        if other != file:
            raise UserError(
                f"is named like {other.name}, so its rollouts may be played twice",
                place=file,
                fix="remove or rename one of the two, or name one file",
            )
    return files


def _without_validation(names: dict[Path, str]) -> dict[Path, str]:
    """Filter out validation and evaluation files by file or folder name, unless nothing would remain."""
    return {path: name for path, name in names.items() if not _VALIDATION.search(Path(name).name)} or names


def step_of(path: Path) -> str:
    """Return the train step in a path such as `12.jsonl`, `step_12.csv` or `step_12/train/all/traces.jsonl`.

    Return an empty string for other paths, such as the shard `part-0012.parquet`.
    """
    is_in_step = path.name.startswith(("traces.", "train_rollouts.")) or path.parent.name.endswith("_evals")
    name = "/".join(path.parts[-4:]) if is_in_step else path.name
    found = [next(filter(None, match.groups())) for match in _STEP.finditer(name)]
    return str(int(found[-1])) if found else ""
