"""Validates the arguments of `sim.advise` and reads the user's files, before importing the simulator."""

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from libra.config.document import apply_sets, load_document
from libra.config.reading.locating import EXAMPLES
from libra.config.reading.short_keys import is_record
from libra.config.reading.tree import Document
from libra.core.errors import UserError, option
from libra.frameworks.files import is_file
from libra.frameworks.job import MAX_BATCH, MAX_GPUS, MAX_STALENESS, MAX_STEPS, MAX_TOKENS
from libra.frameworks.options import GPUS, LOG, MODEL, RESPONSE_TOKENS, VERSION, WORKLOAD, number_of
from libra.frameworks.settings import leaves
from sim.advice.readers.logs import Log, NoLog, read_log
from sim.advice.readers.matching import logged_job
from sim.advice.readers.source import Source, is_yaml, open_source

JOB: Final = "the job"
"""The location that error messages give for values that do not come from an experiment file."""
SCRIPTS: Final = EXAMPLES / "scripts"
_SCRIPTS: Final = (".sh", ".bash", ".slurm", ".sbatch", ".py")
_LENGTHS: Final = ("response_tokens", "prompt_tokens", "truncated_share", "longest_tokens", "turns")
_SPECULATION: Final = "heterogeneous_rollout.engine.speculation"
_RANGES: Final = {
    "gpus": (1, MAX_GPUS),
    "steps": (1, MAX_STEPS),
    "max_staleness": (0, 8),
    "mean_response_tokens": (1, MAX_TOKENS),
    "mean_prompt_tokens": (1, MAX_TOKENS),
    "mean_turns": (1, 200),
    "price": (0, 1_000_000),
}
_SIZES: Final = {
    "batch_size": MAX_BATCH,
    "n_samples": MAX_BATCH,
    "total_steps": MAX_STEPS,
    "max_head_offpolicyness": MAX_STALENESS,
    "train_gpus": MAX_GPUS,
    "cluster.num_nodes": MAX_GPUS // 8,
    "cluster.gpus_per_node": 1024,
    "heterogeneous_rollout.max_model_len": MAX_TOKENS,
}


@dataclass(frozen=True, slots=True)
class Request:
    """The validated arguments of `sim.advise`. `sets` holds the user's config overrides as strings."""

    file: Path | None = None
    gpu: str | None = None
    gpus: int | None = None
    model: str | None = None
    mean_response_tokens: float | None = None
    mean_prompt_tokens: float | None = None
    workload: str | None = None
    log: Path | None = None
    steps: int | None = None
    price: float | None = None
    max_staleness: int | None = None
    sets: Mapping[str, str] = field(default_factory=dict)
    acceptance: Path | None = None
    mean_turns: float | None = None
    framework_version: str | None = None

    def __post_init__(self) -> None:
        for name, (least, most) in _RANGES.items():
            value, is_whole = getattr(self, name), name in ("gpus", "steps", "max_staleness")
            is_number = isinstance(value, int if is_whole else int | float) and not isinstance(value, bool)
            if value is not None and not (is_number and least <= value <= most):
                kind = "a whole number" if is_whole else "a number"
                raise UserError(
                    f"--{name.replace('_', '-')} {value}: must be {kind} from {least} to {most:,}"
                )
        has_means = self.mean_response_tokens or self.mean_prompt_tokens or self.mean_turns
        if self.workload is not None and has_means:
            raise UserError(
                (WORKLOAD, " has its own lengths"),
                fix=(
                    "leave out ",
                    RESPONSE_TOKENS,
                    ", ",
                    option("mean_prompt_tokens"),
                    " and ",
                    option("mean_turns"),
                ),
            )

    @property
    def version(self) -> tuple[int, int] | None:
        """The (major, minor) of `framework_version`, or None. Raises UserError if it is malformed."""
        if self.framework_version is None:
            return None
        if not (match := re.fullmatch(r"v?(\d{1,3})\.(\d{1,3})(\..*)?", self.framework_version)):
            raise UserError(
                "write it as in 0.4.1", place=option("framework_version", self.framework_version[:40])
            )
        return int(match[1]), int(match[2])


@dataclass(frozen=True, slots=True)
class Inputs:
    """The parsed inputs of `sim.advise`: a framework's job file or a Libra experiment, and any log."""

    request: Request
    source: Source | None
    experiment: Document | None
    log: Log | None
    speculation: Mapping[str, Any] = field(default_factory=dict)
    """The speculative decoding settings from the `acceptance` file, by dotted key."""
    logged: Source | None = None
    """The job that produced the log, possibly `source` itself, or None without a log that matches `source`."""

    @property
    def files(self) -> tuple[Path, ...]:
        """The user's input files, which must not be overwritten."""
        request = self.request
        named = (
            request.file,
            request.log,
            request.acceptance,
            *(Path(each) for each in (request.workload, request.model, request.gpu) if each),
        )
        read = self.source.files if self.source else ()
        return tuple(path for path in (*named, *read) if path and is_file(path))


def read_inputs(request: Request) -> Inputs:
    """Read and validate the job file and training log that the request specifies.

    Raises:
        UserError: If a file is invalid, or required information such as response lengths is missing.
    """
    example = SCRIPTS / f"{request.file}.sh"
    if request.file is not None and not is_file(request.file) and is_file(example):
        request = replace(request, file=example)
    source = experiment = None
    own_log = None if request.file is None else _as_log(request.file)
    is_only_log = own_log and request.log in (None, request.file)
    log = own_log if is_only_log else request.log and _log_at(request.log)
    dump = own_log.dump if own_log else log and log.dump
    opened = partial(open_source, num_gpus=request.gpus, version=request.version, dump=dump)
    opened = partial(opened, has_steps=request.steps is not None)
    if request.file is None:
        if request.model is None or request.gpus is None:
            raise UserError(("give a launch script or a YAML file, or else ", MODEL, " and ", GPUS))
        experiment = Document(source=JOB)
    elif (source := opened(request.file, request.sets)) is None:
        experiment = load_document(request.file)
    if experiment is not None:
        apply_sets(experiment, [f"{key}={value}" for key, value in request.sets.items()])
        _check_sizes(experiment)
        if request.framework_version is not None:
            raise UserError((VERSION, " has no effect on a Libra experiment; leave it out"))
    logged = logged_job(source, log, request.sets, opened) if source and log else None
    if source and log and not logged:  # Another job's log can only supply missing lengths.
        note = f"the lengths are those of {log.path} (--mean-response-tokens)"
        log = Log(log.path, (), notes=(note,), **{name: getattr(log, name) for name in _LENGTHS})
        log = None if request.workload or request.mean_response_tokens else log
    if source is not None:
        _check_turns(source, request, log)
    has_lengths = request.workload or request.mean_response_tokens or (log and log.response_tokens)
    if not has_lengths and (experiment is None or "workload" not in experiment.tree):
        raise UserError(
            "the response lengths are needed too",
            place=request.file or JOB,
            fix=(
                "give ",
                number_of("mean_response_tokens"),
                ", ",
                WORKLOAD,
                " with a rollout dump or a preset, or ",
                LOG,
                " with a training log that has them",
            ),
        )
    return Inputs(request, source, experiment, log, _speculation(request.acceptance), logged)


def _log_at(path: Path) -> Log:
    """Read a training log, or a verl job's run record, as a `Log`.

    Raises:
        UserError: If the file is neither.
    """
    if not is_record(path):
        return read_log(path)
    from sim.advice.readers.record import read_record  # Imported here because it is slow to load.

    return read_record(path)


def _as_log(path: Path) -> Log | None:
    """Read the job file as a training log, or return None if it is not a log.

    Raises UserError if the log lacks the job's config.
    """
    if is_record(path):
        return _log_at(path)
    if is_yaml(path) or path.suffix.lower() in _SCRIPTS or not is_file(path):
        return None
    try:
        log = read_log(path)
    except NoLog:
        return None
    if log.dump is None:
        raise UserError(
            "is a log without the job's configuration",
            place=path,
            fix=("give the script, and this file as ", LOG),
        )
    return log


def _check_turns(source: Source, request: Request, log: Log | None) -> None:
    """Raise UserError if the job might be multi-turn, but its number of turns is unknown."""
    job = source.framework.read(source.settings.changed({}))
    has_turns = request.mean_turns or request.workload or (log and log.turns) or job.turns.most != 1
    for reason in () if has_turns else source.fork.doubts:
        raise UserError(
            f"{reason}, so a trajectory could take several turns",
            fix=("give ", number_of("mean_turns"), ", or 1"),
        )


def _speculation(path: Path | None) -> dict[str, Any]:
    """Read the speculative decoding settings that `libra acceptance` measured and wrote to `path`.

    Flags that enable speculation are dropped, because the search decides whether to use it.
    """
    if path is None:
        return {}
    from libra.config.unchecked import value_at  # Imported here because these are slow to load.
    from libra.config.validate import validate
    from libra.cost.serving.speculation import SpeculationConfig

    document = load_document(path)
    if not value_at(document, f"{_SPECULATION}.acceptance.accepted_tokens"):
        raise UserError(
            "has no accepted_tokens; give a file that `libra acceptance` wrote",
            place=option("acceptance", str(path)),
        )
    block = document.section(tuple(_SPECULATION.split("."))).tree
    validate(SpeculationConfig, block, document, tuple(_SPECULATION.split(".")))
    return {
        f"{_SPECULATION}.{key}": value
        for key, value in block.items()
        if key not in ("enabled", "group_drafts")
    }


def _check_sizes(experiment: Document) -> None:
    if "fleet" in experiment.tree:
        raise UserError(f"{experiment.source}: is a fleet file; give the experiment of one pipeline")
    for path, value in leaves(experiment.tree):
        if isinstance(value, int | float) and value > (most := _SIZES.get(key := ".".join(path), math.inf)):
            place = experiment.origin(path)
            raise UserError(f"{place}: {key}: {value} exceeds the limit of {most:,}; give a smaller value")
