"""`executor.run` and `executor.train`, which build a job and launch it with `python -m executor`."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
import pandas as pd

from executor.api.job_folder import JobFolder
from executor.api.job_model import JobModel
from executor.api.job_writer import JobWriter
from executor.api.trained_run import TrainedRun, job_file_of
from executor.api.trl_objects import TrlArguments
from executor.cli.error_file import handed_over
from executor.runtime.batch_job import refuse_if_taken
from executor.storage.roots import default_root
from executor.storage.run_folder import deleted_by_fresh, stored_config
from executor.storage.run_state import Exit, RunState, request_stop
from executor.system.error_text import first_line
from executor.system.launchers.local import guarded
from libra.config.document import apply_overrides
from libra.config.inputs import named_files, refuse_to_delete
from libra.config.reading.locating import with_origin
from libra.config.reading.tree import SET, Document, Rank, argument
from libra.config.trl import GRPO
from libra.config.unchecked import value_at
from libra.core.errors import RunFinished, UserError, warn_caller, worded_for_python
from libra.job.loading.steps import name_of
from libra.job.planned_file import dumped, standing_alone
from libra.job.policies.sections import section_key
from libra.job.policies.snapshots import move_to_files
from libra.job.sources.arguments import (
    BackendName,
    Experiment,
    Policy,
    chosen_backend,
    find_cell_file,
    given_document,
    plain,
    put_policies,
)
from libra.job.sources.env_table import VARIABLES
from libra.system.attempts import RUN_FILE
from libra.system.hub_retries import retried
from libra.system.import_paths import callers_variables
from libra.system.outputs import has_mark
from libra.system.secrets import remember_secrets
from libra.system.slurm.jobs import require_slurm
from libra.usercode.edits import reload_edited
from libra.usercode.shadowing import module_command

_Data: TypeAlias = str | os.PathLike[str] | pd.DataFrame | Iterable[Mapping[str, Any] | str]
_Reward: TypeAlias = str | Callable[..., Any]
_Rewards: TypeAlias = _Reward | Sequence[_Reward] | Mapping[_Reward, float]
_OUT: Final = "runs/train"
_HEADER: Final = "# Written by executor."
_BACKENDS: Final = ("local", "slurm")
_GRACE_S: Final = 30.0
_LONGEST_NAME: Final = 240
"""The maximum folder name length. File systems allow 255 bytes, and the job folder adds a suffix."""


@worded_for_python()
def run(
    experiment: Experiment,
    policy: Policy | None = None,
    *,
    config: Any = None,
    set: Mapping[str, Any] | None = None,
    seed: int | None = None,
    out: str | os.PathLike[str] | None = None,
    admission: Policy | None = None,
    planner: Policy | None = None,
    training: Policy | None = None,
    fresh: bool = False,
    backend: BackendName = "local",
    wait: bool = True,
) -> TrainedRun:
    """Train a job on real engines, or resume the run in `out`. A finished run is simply returned.

    An interrupt stops a local run after its current step, with a checkpoint, and a second interrupt stops it
    immediately. KeyboardInterrupt is then raised. A Slurm job keeps running. A run that was stopped from
    elsewhere, or at its time limit, is returned with a `ResultWarning`.

    Args:
        experiment: The job, as the path of a YAML file, the name of an example, or a mapping.
        policy: A router, as in `sim.run`.
        config: The policy's settings, as in `sim.run`.
        set: Config overrides by dotted key, like `--set`.
        seed: The random seed. The default is the job's.
        out: The run's folder, by default `runs/NAME-real`. The job's files are written to `<out>.job`.
        admission: An admission policy that replaces the job's own.
        planner: A planner that replaces the job's own.
        training: A training policy that replaces the job's own.
        fresh: Whether to delete the run in `out` first.
        backend: `"local"`, `"slurm"`, or a mapping such as `{"kind": "slurm", "partition": "gpu"}` with keys
            of the job's `slurm` block.
        wait: With False, return as soon as Slurm has queued the job.

    Raises:
        UserError: If the input is invalid, or if the run fails or is killed.

    Examples:
        >>> import executor
        >>> trained = executor.run("train/lookup_cpu", "round_robin", set={"total_steps": 1})
        >>> len(trained.steps)
        1
    """
    _check_types(out, set, fresh, wait)
    chosen = chosen_backend(backend, _BACKENDS, wait=wait)
    reload_edited(experiment, policy, set, admission, planner, training)
    if isinstance(experiment, str | os.PathLike):
        experiment = find_cell_file(Path(experiment), None) or experiment
    document = given_document(experiment, set, seed)
    if "fleet" in document.tree:
        raise UserError(f"{document.source}: is a fleet file; run it with `python -m executor run`")
    put_policies(
        document,
        {"routing": policy, "admission": admission, "planning": planner, "training": training},
        config,
    )
    apply_overrides(document, chosen.overrides, argument("backend="))
    remember_secrets(document.tree)
    if document.tree.get("name") is None:
        # Store the name, because the job file is not named after the experiment.
        document.tree["name"] = name_of(document)
    root = Path(out or default_root(name_of(document) or "job")).expanduser().absolute()
    file = _checked_job_file(root, chosen.kind)
    if fresh:  # The command sees only the copy of the job that is written below.
        refuse_to_delete(deleted_by_fresh(root), named_files(document))
    files = move_to_files(document, file.parent, by_hash=False)
    text = f"{_HEADER}run.\n{dumped(standing_alone(document.copy()))}"
    files[file.name] = with_origin(text, file.parent).encode()
    with JobFolder(file.parent, root) as folder:
        folder.write(files)
        trained = _start(folder, _keys_from_arguments(document), chosen.kind, fresh=fresh)
    if chosen.kind == "slurm" and wait:
        trained.wait()
    _warn_if_stopped(root)
    return trained


@worded_for_python()
def train(
    model: str | os.PathLike[str] | Any,
    data: _Data | None = None,
    reward: _Rewards | None = None,
    *,
    eval_data: _Data | None = None,
    out: str | os.PathLike[str] = _OUT,
    set: Mapping[str, Any] | None = None,
    fresh: bool = False,
    advantage: _Reward | None = None,
    loss: _Reward | None = None,
    peft_config: Any = None,
    policy: Policy | None = None,
    config: Any = None,
    admission: Policy | None = None,
    planner: Policy | None = None,
    training: Policy | None = None,
    backend: BackendName = "local",
    wait: bool = True,
    **trl: Any,
) -> TrainedRun:
    """Train a model on data with a reward, or resume the run in `out`. A finished run is simply returned.

    `policy`, `config`, `admission`, `planner`, `training`, `backend`, `wait` and interrupts work as in `run`.

    Args:
        model: A hub id, a folder, or a loaded transformers or peft model, which receives the trained weights.
        data: A file, folder, rows, prompts, DataFrame, `datasets` object or stream.
        reward: A function, a list of functions, or a mapping of functions to weights.
        eval_data: Evaluation data, in the same forms as `data`.
        out: The run's folder. The job's files are written to `<out>.job`.
        set: Config overrides by dotted key.
        fresh: Whether to delete the run in `out` first.
        advantage: An advantage estimator, as a function or built-in name.
        loss: A loss, as a function or built-in name.
        peft_config: A `LoraConfig`.
        **trl: `GRPOTrainer` and `GRPOConfig` arguments. Passing `args`, `train_dataset`, `reward_funcs` or a
            TRL algorithm setting enables TRL's defaults. Names that Libra shares, such as `seed`, set only
            their own key.

    Raises:
        UserError: If the input is invalid, or the run fails.
    """
    _check_types(out, set, fresh, wait)
    chosen = chosen_backend(backend, _BACKENDS, wait=wait)
    reload_edited(policy, admission, planner, training)
    roles = {"routing": policy, "admission": admission, "planning": planner, "training": training}
    own = _policies_of(roles, config, set or {})
    apply_overrides(own, chosen.overrides, argument("backend="))
    given = TrlArguments(trl)
    if given.values.get("push_to_hub") and not wait:
        raise UserError("push_to_hub: the caller uploads the model when the run ends; leave out wait=False")
    start = JobModel(model, given.tokenizer, peft_config, given.values.get("model_init_kwargs"))
    asked, root = _folders(out, given.values.get("output_dir"))
    file = _checked_job_file(root, chosen.kind)
    files = move_to_files(own, file.parent, by_hash=False)
    for role, chosen_one in (("advantage", advantage), ("loss", loss)):
        if chosen_one is not None:
            own.replace(f"{GRPO}{role}", chosen_one, argument(f"{role}="))
    keys = {**(set or {}), **_keys_from_arguments(own)}
    remember_secrets([keys, own.tree])
    with JobFolder(file.parent, root) as folder:
        job = JobWriter(start, given, keys, folder, None if fresh else stored_config(root))
        job.add_tasks(data, reward, eval_data)
        text = with_origin(f"{_HEADER}train.\n{job.as_yaml(root.name)}", file.parent)
        folder.write({**files, file.name: text.encode()})
        for line in job.notes:
            _say(line)
        if start.is_empty_folder:
            folder.keep_if_new()
            raise UserError(f"model: the folder {start.name} is empty; put the model there, and call again")
        with worded_for_python(job.wording(own)), start.out_of_the_way():
            trained = _start(folder, keys, chosen.kind, fresh=fresh)
        start.remove_earlier_copies()
    if chosen.kind == "slurm" and wait:
        trained.wait()
    _deliver_trained_model(trained, start, given, asked.name)
    _warn_if_stopped(root)
    return trained


def _warn_if_stopped(root: Path) -> None:
    if (state := RunState.read(root)).phase == "stopped":
        line = f"{root}: the run was stopped at step {state.step} of {state.total_steps}; the same call resumes it"
        warn_caller(line)


def _policies_of(roles: Mapping[Any, Policy | None], config: Any, keys: Mapping[str, Any]) -> Document:
    """Return the config sections of the scheduling policies, from the call's arguments and `set` overrides."""
    own = Document(source="")
    sections = (section_key("routing"), "policies")
    apply_overrides(own, plain({key: keys[key] for key in keys if key.startswith(sections)}, "set="), SET)
    put_policies(own, roles, config)
    return own


def _deliver_trained_model(trained: TrainedRun, start: JobModel, given: TrlArguments, name: str) -> None:
    """Load the trained weights into an in-memory model, and push them to the Hub if requested."""
    if line := start.take_result(trained.model):
        _say(line)
    if given.values.get("push_to_hub") and trained.model:
        _say(push(trained.model, name, given.values))


def _check_types(out: Any, keys: Any, fresh: Any, wait: Any) -> None:
    """Validate the arguments that no later step checks, raising UserError."""
    if out is not None:
        _check_folder_name("out", out)
    if keys is not None and not (isinstance(keys, Mapping) and all(isinstance(key, str) for key in keys)):
        raise UserError(
            f"set=: give a mapping of key paths to values, such as {{'seed': 2}}, not {keys!r:.80}"
        )
    for name, value in (("fresh", fresh), ("wait", wait)):
        if not isinstance(value, int | np.bool_ | None):
            raise UserError(f"{name}={value!r:.40}: give True or False")


def _check_folder_name(argument: str, name: Any) -> None:
    path = os.fspath(name) if isinstance(name, str | os.PathLike) else None
    if not isinstance(path, str) or "\0" in path or os.path.abspath(path) == os.sep:
        raise UserError(f"{argument}={name!r:.40}: give the name of a folder, such as 'runs/mine'")
    if any(len(os.fsencode(part)) > _LONGEST_NAME for part in Path(path).parts):
        raise UserError(f"{argument}={name!r:.40}: has a name of over {_LONGEST_NAME} bytes; shorten it")


def _folders(out: str | os.PathLike[str], output_dir: Any) -> tuple[Path, Path]:
    """Return the requested output folder and the run folder.

    The run uses a `run` subfolder if TRL's `output_dir` already contains other files.
    """
    if output_dir is not None:
        _check_folder_name("output_dir", output_dir)
    if output_dir and out is not _OUT and out is not None:
        _say("note: out= overrides output_dir")
        output_dir = None
    asked = Path(output_dir or out or _OUT).expanduser().absolute()
    if output_dir and not (asked / RUN_FILE).exists() and any(asked.glob("*")):
        _say(f"note: output_dir holds other files, so the run's folder is {asked / 'run'}")
        return asked, asked / "run"
    return asked, asked


def _keys_from_arguments(document: Document) -> dict[str, Any]:
    """Return the config values set by the call's arguments, by dotted key."""
    paths = [path for path in document.origins if document.origin(path).rank >= Rank.ASSIGNMENT]
    keys = [".".join(map(str, path)) for path in paths]
    return {key: value_at(document, key) for key in keys}


def _checked_job_file(root: Path, backend: str) -> Path:
    """Return the path of the job's YAML config, or raise UserError if a run cannot start in `root`."""
    if backend == "slurm":
        require_slurm()
    file = job_file_of(root)
    if any(os.path.lexists(each) and not os.path.isdir(each) for each in (root, *file.parents)):
        raise UserError(f"out: {root} is a file, or below one; name a folder")
    if not has_mark(file, _HEADER.encode()) or (not file.exists() and any(file.parent.glob("*"))):
        raise UserError(f"out: {file.parent} holds files that Libra did not write; name another folder")
    refuse_if_taken(root, "")
    return file


def _start(folder: JobFolder, given: Iterable[str], backend: str, *, fresh: bool) -> TrainedRun:
    """Move the job's staged files into place, then run or submit the job.

    `given` lists the config keys set by the call's arguments, which environment variables must not override.
    """
    root = folder.root
    trained = TrainedRun(root, job_file_of(root))
    folder.install()
    arguments = ["submit" if backend == "slurm" else "run", str(trained.job), "--out", str(root)]
    try:
        _command([*arguments, "--fresh"] if fresh else arguments, given, root)
    except RunFinished as error:
        if error.difference:
            raise
        folder.keep_source()
        folder.undo()  # Keep the finished run's original job files.
        _say(f"{root}: this run is finished already; fresh=True would train it again")
    return trained


def _command(words: list[str], given: Iterable[str], root: Path) -> None:
    """Run `python -m executor` with the arguments `words`, and re-raise any error it reports."""
    with tempfile.TemporaryDirectory(prefix="libra-") as scratch:
        file = Path(scratch, "error")
        program = [
            *_unset_env_prefix(given),
            *module_command(sys.executable, "executor"),
            "--error-file",
            str(file),
        ]
        try:
            _run([*program, *words], root)
        except UserError as ending:
            raise handed_over(file) or ending from None


def _unset_env_prefix(keys: Iterable[str]) -> list[str]:
    """Return an `env -u` prefix that unsets the environment variables that would override these keys."""
    sections = tuple(f"{key}." for key in keys)
    prefix = ["env"]
    for row in VARIABLES.values():
        if row.name in os.environ and any(f"{key}.".startswith(sections) for key in row.keys.split()):
            prefix += ["-u", row.name]
    return prefix if prefix[1:] else []


def _run(argv: list[str], root: Path) -> None:
    """Run the command in a new session, and reprint its output so that notebooks show it.

    Raises:
        KeyboardInterrupt: After an interrupt.
        UserError: If the command fails or is killed.
    """
    # A pickled function may import the caller's own modules.
    env = os.environ | callers_variables() | {"PYTHONUNBUFFERED": "1"}
    last, num_interrupts = "", 0
    pipes: dict[str, Any] = {
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
    }
    with subprocess.Popen(guarded(argv, _GRACE_S), env=env, start_new_session=True, **pipes) as process:
        while process.returncode is None:
            try:
                for line in process.stdout or ():
                    _say(last := line.decode(errors="replace").rstrip("\n"))
                process.wait()
            except KeyboardInterrupt:
                num_interrupts += 1
                if (
                    num_interrupts == 1
                    and (state := RunState.read(root)).has_driver
                    and state.phase == "running"
                ):
                    _say("stopping after this step, with a checkpoint; interrupt again to stop now")
                    request_stop(root, save=True)
                else:
                    process.terminate()
    if num_interrupts:
        raise KeyboardInterrupt(f"{root}: the run was interrupted; the same call resumes it")
    if process.returncode not in (Exit.DONE, Exit.STOPPED, Exit.CUT_OFF):
        raise _failure(process.returncode, last, root)


def _failure(status: int, last_line: str, root: Path) -> UserError:
    """Return a UserError that explains an exit status.

    Signal N gives status 128 + N, or -N if it killed the supervisor process itself.
    """
    number = -status if status < 0 else status - 128
    if not 0 < number < signal.NSIG:
        return UserError(
            f"the run ended with status {status}" + (f" after: {last_line}" if last_line else "")
        )
    if (state := RunState.read(root)).exit_status == status and state.first_error in last_line:
        return UserError(state.first_error)  # The watchdog killed the driver and recorded why.
    cause = ", as when the host runs out of memory" * (number == signal.SIGKILL)
    return UserError(
        f"the driver was killed by signal {number} ({signal.strsignal(number)}){cause}",
        place=root,
        fix="the same call resumes from the newest checkpoint",
    )


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the caller waits for it


def push(model: Path, name: str, values: Mapping[str, Any]) -> str:
    """Upload the model, or only its adapter if it has one, to the Hub and return a status message.

    `name` is the repository, unless `values` (the TRL settings) has a `hub_model_id`.
    """
    from huggingface_hub import HfApi  # pyright: ignore[reportMissingImports]

    folder = model / "adapter" if (model / "adapter").is_dir() else model
    name, revision = values.get("hub_model_id") or name, values.get("hub_revision")
    try:
        api = HfApi(token=values.get("hub_token"))
        name = retried(
            partial(api.create_repo, name, private=values.get("hub_private_repo"), exist_ok=True)
        ).repo_id
        retried(partial(api.upload_folder, repo_id=name, folder_path=folder, revision=revision))
    except Exception as error:  # Training succeeded, so the caller must still get the model.
        why = first_line(error)
        return f"warning: push_to_hub: {folder} was not uploaded to {name} ({why}); the same call tries again"
    return f"{folder} is uploaded to {name}"
