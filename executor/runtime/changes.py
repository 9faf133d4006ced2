"""Detection of changed inputs when a run resumes, so that no metric silently changes its meaning.

`executor.storage.run_folder` rejects most changed config keys. This module rejects a different initial
model or prompts. It stores a warning for permitted changes that affect rewards, loss or learning rate.

If the evaluation's tasks or settings change, later results form a new curve (a series of comparable scores).
`run.json` stores the last attempt's `inputs` and `python`, and the settings of the `curves`.
"""

import dataclasses
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from datetime import date
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

import numpy as np

from executor.backend.source import fingerprint
from executor.startup.plan import RunPlan
from executor.startup.start_adapter import temporary_start_folder
from executor.storage.checkpoints import check_readable, version_reached
from executor.storage.run_folder import (
    CHECKPOINTS,
    RUN_FILE,
    RunFolder,
    read_run_file,
    with_new_defaults,
    write_json,
)
from executor.tasks.environments.base import Environment, Task
from executor.tasks.environments.mixed import parts_of
from executor.tasks.environments.playback import Playback
from executor.tasks.environments.registry import BUILT_IN, EnvironmentEntry, find_environment, loaded_digest
from executor.tasks.rewards.weighted_rewards import rewards_of
from executor.trainer.checkpoint_metadata import MODEL_FILES
from executor.trainer.models.shape import TOKENIZER_PREFIXES, base_digest, small_files
from libra.core.errors import ANOTHER_OUT, UserError
from libra.core.settings import NEW_CURVE, WARNS
from libra.job.declared_keys import keys_marked
from libra.job.resolved import hash_tree
from libra.migrations.hashes import differs, to_store
from libra.migrations.run_folder import EARLIER_CONFIG, sampling_of, stored_policies
from libra.record.learning import EVAL_FILE, curve_of, read_curve
from libra.usercode.bytecode import PYTHON
from libra.usercode.reads import digest_of
from libra.usercode.sources import source_digests as code_of
from libra.workloads.mix import under_source
from libra.workloads.table import AGENT_COLUMNS

_ENVIRONMENT: Final = "workload.environment."
_EVALUATION: Final = "executor.evaluation."
_TASK_KEYS: Final = (f"{_EVALUATION}data_path", f"{_EVALUATION}max_tasks")
"""Config keys that are compared only if the evaluation tasks themselves were not recorded."""
_DECAY: Final = "executor.trainer.optimizer.lr_decay_steps"
_STEP_KEYS: Final = ("total_steps", _DECAY)
_WEIGHTS: Final = "weights"
_DETAILS: Final = "what the training data holds besides prompts and answers"

_Values = Mapping[str, Any]

Digests = dict[str, str | None]
"""Digests by display name, with None for a missing file."""

_BLOCK_BYTES: Final = 2**20
_MAX_BLOCKS: Final = 64
_MAX_FILES: Final = 256
_NON_INPUT_PATHS: Final = ("cwd_path", "interpreter_path")
_SCRIPT: Final = re.compile(r"[\w./-]+\.(?:py|sh|[cm]?js|ts)\b")

_KEY: Final = "files_read"


class _Inputs(NamedTuple):
    """The config values and content hashes that are compared when a run resumes.

    Keys are the names shown in warnings. A key that the last attempt did not store is not compared.
    """

    model: _Values
    training: _Values
    steps: _Values


def check_changes(plan: RunPlan, folder: RunFolder) -> list[str]:
    """Compare this attempt's inputs with the previous one's, store them, and return warnings to print.

    Call this after `folder.resume`.

    Raises:
        UserError: If the initial model has changed, or the prompts have changed without `allow_changed_data`.
    """
    known, entry = _read(folder.root), _entry(plan)
    before = _inputs_before(known, entry, folder.checkpoint)
    now = _inputs(plan, entry, plan.model_path)
    now = now._replace(training=_without_outputs(now.training, before.training))
    if folder.checkpoint is not None:
        _check_model(before.model, now.model, plan, folder.root)
    tasks, same = _fingerprints(plan)
    of_data = folder.check_tasks(tasks, allow_change=plan.config.checkpoint.allow_changed_data, same=same)
    warnings: list[str] = []
    if folder.checkpoint is not None:
        step = folder.progress.version
        if labels := _changed_rewards(plan, known):
            warnings.append(f"the reward {labels} changed after step {step}")
        for name in _changed(before.training, now.training):
            # Already reported: a row also contains its prompt and answer.
            if not (of_data and name == _DETAILS):
                warnings.append(
                    f"{name} changed after step {step}{_describe_value_change(name, before.training, now.training)}"
                )
        warnings += [f"{each} changed after step {step}" for each in changed_files(folder.root)]
        warnings += _schedule_changes(plan, before.steps, step)
    curves = _curves_before(known, entry, folder.root)
    if plan.splits.held_out is not None:
        warnings += _choose_curve(_evaluation(plan, entry, now.model), curves, folder)
    digests = to_store(_reward_digests(plan)) or known.get("rewards")
    inputs, curves = now._replace(training=to_store(now.training))._asdict(), list(map(to_store, curves))
    folder.store({"rewards": digests, "inputs": inputs, "curves": curves, "python": PYTHON}, warnings)
    return [f"warning: {each}" for each in (*of_data, *warnings)]


def with_held_out_of(plan: RunPlan, root: Path) -> RunPlan:
    """Return the plan with the held-out tasks that the run in `root` originally used."""
    return replace(plan, splits=plan.splits.drawn_by(sampling_of(_read(root))))


def check_resume(plan: RunPlan, root: Path) -> None:
    """Raise UserError if a run would resume with another initial model or other prompts, or cannot resume.

    `allow_changed_data` permits different prompts. Unlike `check_changes`, this runs before the run folder is
    modified or a job is queued.
    """
    if not version_reached(root / CHECKPOINTS):
        return
    check_readable(root / CHECKPOINTS)
    if stored := _read(root).get("inputs"):
        with temporary_start_folder(plan.model_path, plan.trainer.lora) as model:
            _check_model(stored["model"], _model_digests(model), plan, root)
    RunFolder.changed_tasks(
        root, *_fingerprints(plan), allow_change=plan.config.checkpoint.allow_changed_data
    )


def changed_since_finished(plan: RunPlan, root: Path) -> str:
    """Describe an input that differs between this job and the finished run in `root`, or return ""."""
    known = _read(root)
    if other := _first_job_difference(plan, known):
        return other
    entry = _entry(plan)
    plan = with_held_out_of(plan, root)
    before = _inputs_before(known, entry, None)
    with temporary_start_folder(plan.model_path, plan.trainer.lora) as model:
        now = _inputs(plan, entry, model)
    changed = [f"the start model's {name}" for name in _changed_files(before.model, now.model, plan)]
    changed += _changed(before.training, _without_outputs(now.training, before.training))
    changed += changed_files(root)
    rows, curves = read_curve(root / EVAL_FILE), _curves_before(known, entry, root)
    if plan.splits.held_out is not None and rows and curve_of(rows[-1]) < len(curves):
        changed += _evaluation_changes(curves[curve_of(rows[-1])], _evaluation(plan, entry, now.model))
    return f"a change in {changed[0]}" if changed else ""


# The current attempt's inputs


def _entry(plan: RunPlan) -> EnvironmentEntry | None:
    if plan.config.playback or plan.parts:
        return None
    return find_environment(plan.workload.environment, plan.resolved.document)


def _by_source(plan: RunPlan, values_of: Callable[[RunPlan], _Values]) -> dict[str, Any]:
    """Return `values_of` each data source's plan, with the source's name in each key, or {} for a single source."""
    return {
        under_source(key, name) if "workload." in key else f"{key} in source {name}": value
        for name, own in (plan.sources() if plan.parts else {}).items()
        for key, value in values_of(own).items()
        if "workload." in key or " " in key
    }


def _reward_digests(plan: RunPlan) -> dict[str, Any]:
    return {
        f"{label} in source {name}" if name else label: digest
        for name, own in parts_of(plan.environment).items()
        if (rewards := rewards_of(own))
        for label, digest in rewards.digests.items()
    }


def _model_digests(folder: Path) -> _Values:
    return {_WEIGHTS: base_digest(folder) or None, **model_files(folder)}


def _inputs(plan: RunPlan, entry: EnvironmentEntry | None, model: Path) -> _Inputs:
    config, grpo = plan.resolved.tree(), plan.trainer.grpo
    training = _task_inputs(plan, entry)
    training |= {
        f"{name} (the algorithm)": each for name, each in code_of([grpo.advantage, grpo.loss]).items()
    }
    if plan.trainer.trust_remote_code:
        training |= code_of(f"{file}:" for file in model.glob("*.py"))
    return _Inputs(_model_digests(model), training, _settings(config, entry, _STEP_KEYS))


def _task_inputs(plan: RunPlan, entry: EnvironmentEntry | None) -> dict[str, Any]:
    training = _settings(plan.resolved.tree(), entry, keys_marked(WARNS))
    if plan.parts:
        return training | _by_source(plan, lambda own: _task_inputs(own, _entry(own)))
    training[_DETAILS] = _task_details(plan.environment, plan.environment.tasks)
    if entry is not None:
        training |= _environment_code(entry.kind, entry.config) | _environment_files(
            plan.environment, entry.config
        )
    if entry is not None and entry.kind not in BUILT_IN:
        training[f"the environment {entry.environment.__name__}"] = loaded_digest(entry.environment)
    return training


def _evaluation(plan: RunPlan, entry: EnvironmentEntry | None, model: _Values) -> dict[str, Any]:
    """Return the settings and content hashes that two evaluations must share to be comparable."""
    held_out = plan.splits.held_out
    assert held_out is not None
    environment, rewards = held_out.environment, rewards_of(held_out.environment)
    found = _settings(plan.resolved.tree(), entry, (*_TASK_KEYS, *keys_marked(NEW_CURVE)))
    found["the evaluation's tasks"] = hash_tree(
        [fingerprint(held_out.tasks), _task_details(environment, held_out.tasks)]
    )
    found |= {f"the start model's {name}": each for name, each in model.items() if each}
    found |= {f"the reward {label}": each for label, each in (rewards.digests if rewards else {}).items()}
    if entry is not None and held_out.config is not None:
        found |= _environment_code(entry.kind, held_out.config) | _environment_files(
            environment, held_out.config
        )
    return found | _by_source(plan, lambda own: _evaluation(own, _entry(own), {}))


def _settings(config: _Values, entry: EnvironmentEntry | None, keys: Iterable[str]) -> dict[str, Any]:
    """Return the values of dotted config keys, filling in defaults for omitted environment keys.

    Unlike other sections, the environment's section of `config` contains only what the user wrote.
    """
    defaults = {_ENVIRONMENT + each.name: each.default for each in fields(entry.config)} if entry else {}
    found: dict[str, Any] = {}
    for key in keys:
        *blocks, name = key.split(".")
        holder = config
        for block in blocks:
            holder = holder.get(block) or {}
        value = holder.get(name, defaults.get(key))
        found[key] = json.loads(json.dumps(value, default=lambda _: None))
    return found


# The previous attempt's inputs


def _read(root: Path) -> _Values:
    return read_run_file(root) or {}


def _earlier_config(known: _Values) -> _Values:
    return with_new_defaults(known.get(EARLIER_CONFIG, known["config"]))


def _inputs_before(known: _Values, entry: EnvironmentEntry | None, checkpoint: Path | None) -> _Inputs:
    if known.get("inputs"):
        return _Inputs(*(known["inputs"][name] for name in _Inputs._fields))
    if not known.get("done") and checkpoint is None:
        return _Inputs({}, {}, {})
    config = _earlier_config(known)
    model = model_files(checkpoint / "trainer" / MODEL_FILES) if checkpoint else {}
    return _Inputs(model, _settings(config, entry, keys_marked(WARNS)), _settings(config, entry, _STEP_KEYS))


def _curves_before(known: _Values, entry: EnvironmentEntry | None, root: Path) -> list[dict[str, Any]]:
    if known.get("curves") or not read_curve(root / EVAL_FILE):
        return known.get("curves") or []
    curve = _settings(_earlier_config(known), entry, (*_TASK_KEYS, *keys_marked(NEW_CURVE)))
    return [curve | {f"the reward {label}": each for label, each in (known.get("rewards") or {}).items()}]


# Comparison


def _changed(before: _Values, now: _Values) -> list[str]:
    """Return the keys whose values differ between `before` and `now`, among the keys that both have."""
    return [name for name, value in now.items() if differs(before.get(name, value), value)]


def _describe_value_change(name: str, before: _Values, now: _Values) -> str:
    is_key = " " not in name
    return f", from {json.dumps(before[name])} to {json.dumps(now[name])}" if is_key else ""


def _without_outputs(now: _Values, before: _Values) -> dict[str, Any]:
    """Return the file hashes `now`, with None for each environment file that was missing `before`.

    Such a file is an output of the environment, so its changes must not count as changed input.
    """
    missing = {
        name: None for name, value in before.items() if value is None and name.startswith("the content")
    }
    return {**now, **missing}


def _changed_files(before: _Values, now: _Values, plan: RunPlan) -> list[str]:
    """Return the model files that were modified, added or removed.

    Additions and removals are ignored for hub models, whose cache may be incomplete. The weights are compared
    only if both digests are known.
    """
    names = [name for name in {**before, **now} if before and before.get(name) != now.get(name)]
    return [
        name
        for name in names
        if (before.get(name) and now.get(name)) or not (plan.repo_id or name == _WEIGHTS)
    ]


def _check_model(before: _Values, now: _Values, plan: RunPlan, root: Path) -> None:
    if not (changed := _changed_files(before, now, plan)):
        return
    if changed[0] == _WEIGHTS:
        raise UserError(
            f"was trained from other weights than {plan.model_path} holds",
            place=root,
            fix=("restore that model, or ", ANOTHER_OUT),
        )
    raise UserError(
        f"began with another {changed[0]} than {plan.model_path} holds",
        place=root,
        fix=(
            f"restore the model's files from trainer/{MODEL_FILES}/ in the newest checkpoint, or ",
            ANOTHER_OUT,
        ),
    )


def _fingerprints(plan: RunPlan) -> tuple[_Values, _Values | None]:
    """Return the training tasks' hash, and an alternative hash that keeps each row's fields in file order.

    The alternative is None if the environment does not reorder fields.
    """
    unsorted = getattr(plan.environment, "tasks_in_key_order", None)
    return fingerprint(plan.environment.tasks), fingerprint(unsorted) if unsorted else None


def _changed_rewards(plan: RunPlan, known: _Values) -> str:
    return " and ".join(_changed(known.get("rewards") or {}, _reward_digests(plan)))


def _first_job_difference(plan: RunPlan, known: _Values) -> str:
    """Describe a difference from a finished run in rewards, data, steps or scheduling policies, or return ""."""
    resolved, recorded = plan.resolved, stored_policies(known)
    if changed := _changed_rewards(plan, known):
        return f"another reward {changed}"
    if known.get("tasks") not in (None, fingerprint(plan.environment.tasks)):
        return "other data"
    if (was := known["config"].get("total_steps")) != resolved.experiment.total_steps:
        return f"total_steps {was}"
    edited = resolved.edited_policies(recorded)
    return f"another version of the {edited[0]} policy" if edited else ""


def _schedule_changes(plan: RunPlan, before: _Values, step: int) -> list[str]:
    """Return warnings if a resume changes the learning rate schedule or `total_steps`.

    `total_steps` is reported only if reward functions can read it, as `trainer_state.max_steps`.
    """
    trainer, total_steps, found = plan.trainer, plan.resolved.experiment.total_steps, list[str]()
    was = trainer.decay_steps(before[_DECAY] or 0, before["total_steps"])
    now = trainer.optimizer.lr_decay_steps
    if was != now:
        earlier = replace(trainer, optimizer=replace(trainer.optimizer, lr_decay_steps=was))
        found.append(
            f"the learning rate's schedule changed after step {step}, from {was} to {now} steps, so the rate goes "
            f"from {earlier.lr_at(step, trainer.grpo.mini_batches - 1):.2g} to {trainer.lr_at(step + 1, 0):.2g}; "
            f"{_DECAY}: {was} keeps the earlier one"
        )
    rewards = rewards_of(plan.environment)
    if before["total_steps"] != total_steps and rewards and rewards.of_groups:
        found.append(
            f"total_steps changed after step {step}, from {before['total_steps']} to {total_steps}, and with it "
            f"the trainer_state.max_steps that {' and '.join(rewards.of_groups)} can read"
        )
    return found


def _evaluation_changes(curve: _Values, now: _Values) -> list[str]:
    knows_tasks = "the evaluation's tasks" in curve
    changed = _changed(curve, _without_outputs(now, curve))
    return [name for name in changed if not (knows_tasks and name in _TASK_KEYS)]


def _choose_curve(now: _Values, curves: list[dict[str, Any]], folder: RunFolder) -> list[str]:
    """Choose the curve (a series of comparable scores) to which this attempt's evaluations belong.

    Prefer the last evaluation's curve, then the newest one whose settings match `now`, or else add one.
    Return a warning if the settings differ from the last evaluation's.
    """
    step = folder.progress.version
    rows = [row for row in read_curve(folder.root / EVAL_FILE) if row["version"] <= step]
    last = curves[curve_of(rows[-1])] if rows and curve_of(rows[-1]) < len(curves) else {}
    changed = _evaluation_changes(last, now)
    if not rows:
        curves.clear()
    fitting = [number for number, curve in enumerate(curves) if not _evaluation_changes(curve, now)]
    if fitting:
        folder.curve = curve_of(rows[-1]) if last and not changed else fitting[-1]
        curves[folder.curve] = _without_outputs(now, curves[folder.curve])
    else:
        folder.curve = len(curves)
        curves.append(_without_outputs(now, last))
    if not changed:
        return []
    what = ", ".join(changed)
    action = "goes back to" if fitting else "starts"
    return [
        f"the evaluation changed after step {step} ({what}), so it {action} curve {folder.curve} of {EVAL_FILE}"
    ]


@runtime_checkable
class _TaskFiles(Protocol):
    """An object that contains the files with which a task starts, as inline texts and a folder."""

    texts: Mapping[str, str]
    folder: Path | None


@runtime_checkable
class _Command(Protocol):
    """The config of an environment that runs a shell command."""

    command: str
    cwd_path: str


def _digest(parts: Iterable[bytes]) -> str:
    found = hashlib.sha256()
    for part in parts:
        found.update(part)
    return found.hexdigest()[:16]


def model_files(folder: Path) -> Digests:
    """Hash a model's config, tokenizer and chat template files, to detect changes on resume.

    Only files that checkpoints also store are included.
    """
    found: Digests = {}
    for name in small_files(folder):
        path = folder / name
        if name.startswith(TOKENIZER_PREFIXES):
            found[name] = _digest([path.read_bytes()])
        elif name == "config.json":
            found[name] = _digest(
                [_as_json(_fields(path) | {"transformers_version": "", "_name_or_path": ""})]
            )
        elif name == "generation_config.json" and (stops := _fields(path).get("eos_token_id")) is not None:
            found[name] = _digest([_as_json(stops)])
    return found


def _fields(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError):  # The model loader reports this error.
        return {}


def _task_details(environment: Environment, tasks: Sequence[Task]) -> str:
    """Hash the tasks' data besides prompts and answers, such as extra columns, tools and test cases."""
    if isinstance(environment, Playback):
        chunks = map(_to_jsonable, {id(t.meta["chunk"]): t.meta["chunk"] for t in tasks}.values())
        # A column that the workload lacks must not change the hash that a run has stored.
        known = (
            {k: v for k, v in each.items() if v is not None or k not in AGENT_COLUMNS} for each in chunks
        )
        return _digest(map(_as_json, known))
    hidden = getattr(environment, "_programs", None) or getattr(environment, "_repairs", None)
    hidden = hidden if _is_built_in(environment) else None
    return _digest(
        _as_json(
            [
                getattr(task, "meta", None),
                getattr(task, "tools", None),
                [getattr(each, "extra", None) for each in task.messages],
                hidden and hidden[task.prompt_id],
            ]
        )
        for task in tasks
    )


def _as_json(value: Any) -> bytes:
    try:
        return json.dumps(value, sort_keys=True, default=_to_jsonable).encode()
    except (TypeError, ValueError, RecursionError):  # User objects may have cycles or non-JSON keys.
        return type(value).__name__.encode()


def _to_jsonable(value: Any) -> Any:
    """Convert a value to a JSON-serializable form for hashing.

    Unknown types become their class name, because their text may contain a memory address.
    """
    if isinstance(value, _TaskFiles):
        return [value.texts, value.folder and _content_digest(value.folder)]
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, set | frozenset):
        return sorted(_as_json(each).decode() for each in value)
    if isinstance(value, Mapping):
        return dict(value)
    return str(value) if isinstance(value, bytes | date | Decimal | PurePath) else type(value).__name__


def _environment_files(environment: Environment, config: Any) -> Digests:
    """Hash the files that an environment's config refers to in its `*_path` keys.

    For a built-in environment, skip the working directory, the interpreter and the data file, whose tasks are
    hashed instead.
    """
    is_built_in = _is_built_in(environment)
    return {
        f"the content of workload.environment.{name}": _content_digest(Path(value))
        for name in (each.name for each in dataclasses.fields(config))
        if name.endswith("_path") and (value := getattr(config, name))
        if not (is_built_in and name in ("data_path", *_NON_INPUT_PATHS))
    }


def _content_digest(path: Path) -> str | None:
    """Hash a file, or up to `_MAX_FILES` files directly in a folder. Return None if unreadable.

    Of a large file, only evenly spaced blocks are read.
    """
    try:
        files = sorted(filter(Path.is_file, path.glob("[!.]*"))) if path.is_dir() else [path]
        if not all(map(Path.is_file, files)):
            return None
        return _digest(block for file in files[:_MAX_FILES] for block in _blocks(file))
    except OSError:
        return None


def _blocks(path: Path) -> Iterator[bytes]:
    size = path.stat().st_size
    yield str(size).encode()
    with path.open("rb") as file:
        for start in range(0, size, max(_BLOCK_BYTES, size // _MAX_BLOCKS)):
            file.seek(start)
            yield file.read(_BLOCK_BYTES)


def _environment_code(kind: str, config: Any) -> Digests:
    """Hash the code of a custom environment, or of a built-in one's agent and reward functions."""
    if kind not in BUILT_IN:
        return code_of([kind])
    names = [getattr(config, name, "") for name in ("function", "reward_function")]
    names += [part.function for part in getattr(config, "rewards", ())]
    if not isinstance(config, _Command):
        return code_of(names)
    folder = Path(config.cwd_path).resolve()
    scripts = [folder / each for each in _SCRIPT.findall(config.command)]
    names += [f"{each}:" for each in re.findall(r"-m\s+([\w.]+)", config.command)]
    names += [f"{each}:" for each in scripts if each.suffix == ".py"]
    others = {f"the code in {each.name}": _content_digest(each) for each in scripts if each.suffix != ".py"}
    return code_of(names, folder) | others


def _is_built_in(environment: Environment) -> bool:
    # The environment's class is already loaded. `BUILT_IN.values()` would import all the others.
    return type(environment) in BUILT_IN.data.values()


def changed_files(root: Path) -> list[str]:
    """List the files that the run's scheduling policies or rewards read and that have since changed.

    Each entry is a phrase for a warning: "the content of PATH".
    """
    known = json.loads((root / RUN_FILE).read_bytes()).get(_KEY) or {}
    return [f"the content of {path}" for path, digest in known.items() if digest_of(path) != digest]


def remember_files(root: Path, paths: Iterable[str], *, afresh: bool) -> None:
    """Store the content hashes of `paths` in the run folder, so that a resume can detect edits.

    A file keeps its earlier hash unless `afresh` is set. Files inside the run folder are skipped.
    """
    stored = json.loads((root / RUN_FILE).read_bytes())
    known = {} if afresh else stored.get(_KEY) or {}
    inputs = [path for path in paths if not Path(path).is_relative_to(root.absolute())]
    files = {path: known[path] if path in known else digest_of(path) for path in inputs}
    if files != (stored.get(_KEY) or {}):
        write_json(root / RUN_FILE, {**stored, _KEY: files})
