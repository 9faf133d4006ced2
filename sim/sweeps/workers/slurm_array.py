"""Runs a sweep's simulations as a Slurm job array, on a file system that all nodes share.

Results are read from the sweep's directory. Slurm is only queried for whether a task is still active, so
accounting is not needed. Tasks are identified by their script's path instead of a stored job ID, so if the
submitting process dies, the next one finds and monitors its queued tasks.
"""

import re
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from libra.core.errors import SLURM, UserError, option
from libra.system import atomic
from libra.system.slurm import script
from libra.system.slurm.commands import ask, clusters_asked, is_here, on_cluster, stored_cluster
from libra.system.slurm.config import (
    CORE_OPTIONS,
    GPU_OPTIONS,
    MEMORY_OPTIONS,
    SHAPE_OPTIONS,
    SbatchOption,
    SlurmConfig,
    names_gpu,
    option_values,
    parse_options,
)
from libra.system.slurm.jobs import ENDED_STATES, PendingReasons, poll
from libra.usercode.shadowing import module_command
from sim.sweeps.config import DEFAULT_ELEMENTS
from sim.sweeps.execute import CellResult, Output, forget_failure, stored_results
from sim.sweeps.grid import Cell
from sim.sweeps.identity import Inputs
from sim.sweeps.isolation import with_policies
from sim.sweeps.workers import element as program

ARRAYS: Final = "slurm"
_FILE_DELAY_S: Final = 60.0
"""How long files written on another node may take to appear. This is NFS's default directory cache time
(acdirmax).
"""
_GONE: Final = "no longer in the queue"
_ENDED: Final = ENDED_STATES | {_GONE}


@dataclass(frozen=True, slots=True)
class Element:
    """One task of a Slurm job array, whose script, work assignments and logs are in `folder`."""

    folder: Path
    index: int

    @property
    def log(self) -> Path:
        """The path of the task's log, which Slurm creates when the task starts."""
        return self.folder / f"{self.index}.log"


@dataclass(frozen=True, slots=True)
class Status:
    """An array task's status, as reported by `squeue`.

    Attributes:
        job_id: The ID of the whole array.
        reason: Why the task is pending.
        cluster: Empty for the local cluster.
    """

    job_id: str
    state: str
    reason: str
    cluster: str = ""


class SlurmArray:
    """A sweep backend that runs the simulations as a Slurm job array.

    Raises `UserError` if Slurm is unavailable or would reject the job.

    Args:
        jobs: The maximum number of single-core array tasks, or 0 for the default.
        note: A callback for messages to the user.
        follows: Whether `map` waits for the results. If False, it only submits the job.
    """

    def __init__(
        self,
        site: SlurmConfig,
        jobs: int,
        inputs: Inputs,
        note: Callable[[str], None],
        *,
        follows: bool = True,
    ) -> None:
        if not is_here():
            raise UserError(
                "there is no sbatch here",
                place=SLURM,
                fix=("start on a login node, or leave ", SLURM, " out"),
            )
        if option_values(site.options, "--array"):
            raise UserError(
                "a sweep sets --array itself", key="slurm.options", fix=("give its size as ", option("jobs"))
            )
        options = for_one_core(site.options)
        # Otherwise each task would request the training job's nodes.
        self._site = replace(site, nodes="", options=options)
        self._inputs = inputs
        self._note, self._follows = note, follows
        self._max_elements = min([jobs or DEFAULT_ELEMENTS, *_array_limits(clusters_asked(options))])
        if not self._max_elements:
            raise UserError(
                "this cluster allows no job arrays; submit one job for each --shard i/n", place=SLURM
            )
        script.check(self._site, self._script(Path(), 1))

    def map(self, output: Output, cells: Sequence[Cell]) -> Generator[CellResult, None, None]:
        """Run the simulations on Slurm, and yield the results as they complete.

        A simulation counts as failed if its array task exits without a result.
        """
        output = replace(output, directory=output.directory.resolve())
        try:
            owners = self._adopt(output.directory, cells)
            if rest := [cell for cell in cells if cell.name not in owners]:
                owners |= self._submit(output, rest)
            if self._follows:
                yield from _follow(output.directory, owners, self._note)
        except (KeyboardInterrupt, GeneratorExit):
            self._cancel(output.directory, cells)
            raise

    def _adopt(self, directory: Path, cells: Sequence[Cell]) -> dict[str, Element]:
        owners, statuses = _queued_cells(directory, cells)
        if owners:
            self._note(f"job {_ids(statuses)} still has {len(owners)} of the cells; following it")
        return owners

    def _cancel(self, directory: Path, cells: Sequence[Cell]) -> None:
        _, statuses = _queued_cells(directory, cells)
        if statuses:
            cancel_arrays(statuses)
            self._note(f"cancelled job {_ids(statuses)}")

    def _submit(self, output: Output, cells: Sequence[Cell]) -> dict[str, Element]:
        """Submit one job array, and return the array task assigned to each simulation."""
        cells = with_policies(cells)
        arrays = output.directory / ARRAYS
        arrays.mkdir(exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=arrays))
        count = min(len(cells), self._max_elements)
        owners: dict[str, Element] = {}
        for index in range(count):
            share = cells[index::count]  # Adjacent cells have similar costs, so spread them over the tasks.
            program.write_share(folder, index, output, self._inputs, share)
            owners |= {cell.name: Element(folder, index) for cell in share}
        for cell in cells:
            forget_failure(output.directory, cell)  # An old error would be mistaken for this array's result.
        file = folder / "job.sbatch"
        atomic.write_file(file, self._script(folder, count))
        self._note(f"job {script.submit(file)}: {len(cells)} cells in {count} elements; logs in {folder}")
        return owners

    def _script(self, folder: Path, num_elements: int) -> str:
        options = [f"--array=0-{num_elements - 1}", "--ntasks=1", "--cpus-per-task=1", "--requeue"]
        if not option_values(self._site.options, *MEMORY_OPTIONS):
            options.append("--mem=4G")  # Slurm's default is a node's entire memory.
        argv = [*module_command(sys.executable, program.__name__), str(folder)]
        return script.render(self._site, "libra-sweep", folder / "%a.log", options, argv)


def _follow(
    directory: Path, owners: Mapping[str, Element], note: Callable[[str], None]
) -> Generator[CellResult, None, None]:
    """Poll Slurm and yield results until every simulation has one and every array task has exited."""
    awaited, elements = dict(owners), set(owners.values())
    ended_s: dict[Element, float] = {}
    pending = PendingReasons(note)
    # The queue is read before the files, so any task seen as ended has already written its results.
    for known in poll(lambda: _queue(directory), "the job continues, and the same command follows it again"):
        statuses = {each: known.get(each, Status("", _GONE, "")) for each in elements}
        now_s = time.monotonic()
        ended_s = {each: ended_s.get(each, now_s) for each in elements if statuses[each].state in _ENDED}
        report_pending(statuses.values(), pending)
        for result in stored_results(directory, awaited):
            del awaited[result.name]
            yield result
        for name, element in list(awaited.items()):
            state = statuses[element].state
            if element in ended_s and now_s - ended_s[element] >= _grace_period_s(element, state):
                del awaited[name]
                yield CellResult(name, _loss(element, state))
        if not awaited and len(ended_s) == len(elements):
            return


def report_pending(statuses: Iterable[Status], pending: PendingReasons) -> None:
    """Report why array tasks are pending, raising `UserError` if they can never start."""
    for each in statuses:
        if each.state == "PENDING":
            pending.report(each.job_id, each.reason, each.cluster, "has pending elements")


def cancel_arrays(statuses: Iterable[Status]) -> None:
    """Cancel the job arrays that these tasks belong to, raising `UserError` on failure."""
    for cluster, job_id in sorted({(each.cluster, each.job_id) for each in statuses}):
        ask(["scancel", *on_cluster(cluster), "--quiet", job_id])


def _ids(statuses: Iterable[Status]) -> str:
    return ", ".join(sorted({each.job_id for each in statuses}))


def check_no_array(directory: Path) -> None:
    """Raise `UserError` if a Slurm job may still write to the sweep's directory."""
    if live := live_elements(directory):
        job_id = live[0].job_id
        scancel = " ".join(["scancel", *on_cluster(live[0].cluster), job_id])
        raise UserError(f"{directory}: job {job_id} is using it; wait for it to finish, or {scancel}")


def live_elements(directory: Path) -> list[Status]:
    """Return the status of each of the sweep's queued or running Slurm array tasks.

    Raises `UserError` if `squeue` fails.
    """
    if not ((directory / ARRAYS).is_dir() and is_here()):
        return []
    return [status for status in _queue(directory.resolve()).values() if status.state not in _ENDED]


def failures_of_arrays(directory: Path) -> list[CellResult]:
    """Return the simulations submitted to Slurm that failed or left no result.

    This first waits for delayed result files to appear.
    """
    owners: dict[str, Element] = {}
    for share in sorted(
        (directory.resolve() / ARRAYS).glob("*/*.cells"), key=lambda path: path.stat().st_mtime
    ):
        element = Element(share.parent, int(share.stem))
        owners |= dict.fromkeys(program.cell_names(element.folder, element.index), element)
    results = stored_results(directory, owners)
    if len(results) < len(owners) and is_here():
        results = list(_follow(directory.resolve(), owners, lambda line: None))
    return [result for result in results if result.error]


def _array_limits(clusters: str) -> list[int]:
    """Return the clusters' limits on the size of a zero-indexed job array."""
    names = [""] if clusters == "all" else clusters.split(",")  # scontrol queries one cluster at a time.
    config = "\n".join(ask(["scontrol", *on_cluster(name), "show", "config"]) for name in names)
    return [int(limit) for limit in re.findall(r"\b(?:MaxArraySize|max_array_tasks)\s*=\s*(\d+)", config)]


def _queue(directory: Path) -> dict[Element, Status]:
    """Return the status of this user's array tasks for the sweep, including those that ended minutes ago."""
    options = ["--me", "--all", "--array", "--states=all", "--noheader", "--format=%F|%K|%T|%r|%o"]
    found: dict[Element, Status] = {}
    for cluster in sorted({stored_cluster(folder) for folder in (directory / ARRAYS).glob("*")}):
        for line in ask(["squeue", *on_cluster(cluster), *options]).splitlines():
            if row := re.fullmatch(r"(\d+)\|(\d+)\|(\w+)\|([^|]*)\|(.+)", line):
                job_id, index, state, reason, file = row.groups()
                folder = Path(file).parent
                if folder.parent == directory / ARRAYS:
                    found[Element(folder, int(index))] = Status(job_id, state, reason, cluster)
    return found


def _queued_cells(directory: Path, cells: Sequence[Cell]) -> tuple[dict[str, Element], set[Status]]:
    """Find which of these simulations are assigned to a queued or running Slurm array task.

    Returns the task of each such simulation, by name, and the statuses of those tasks.
    """
    names = {cell.name for cell in cells}
    owners: dict[str, Element] = {}
    statuses: set[Status] = set()
    for element, status in _queue(directory).items():
        if status.state not in _ENDED and status.state != "COMPLETING":
            for name in names.intersection(program.cell_names(element.folder, element.index)):
                owners[name] = element
                statuses.add(status)
    return owners, statuses


def _grace_period_s(element: Element, state: str) -> float:
    """Return how long an ended array task's results may take to appear on the shared file system.

    The wait is 0 if the task failed, or left the queue without a log (it was cancelled while pending).
    """
    # Slurm immediately forgets a task that is cancelled while pending.
    may_be_done = state == "COMPLETED" or (state == _GONE and element.log.exists())
    return _FILE_DELAY_S if may_be_done else 0.0


def _loss(element: Element, state: str) -> str:
    """Explain why an array task left no result for a simulation, quoting its last log line."""
    log = element.log
    detail = "it left no log: it never started, or its node does not see the sweep's directory"
    with suppress(OSError):
        last = log.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2]
        detail = f"{log}: {last or 'empty'}"
    return f"array element {element.index} ended without it ({state}); {detail}"


def for_one_core(options: Sequence[str]) -> tuple[str, ...]:
    """Reduce `sbatch` options to suit a one-core job.

    Requests for GPUs, whole nodes, all memory or multiple tasks are removed. If any is present, the options
    were sized for training, so CPU core requests are removed too. Other entries are kept verbatim.
    """
    has_real_size = any(map(_is_for_training_job, parse_options(options)))
    kept: list[str] = []
    for entry in options:
        parsed = [part for each in parse_options([entry]) for part in _split_off_gpus(each)]
        unwanted = [
            each
            for each in parsed
            if _is_for_training_job(each) or (has_real_size and each.name in CORE_OPTIONS)
        ]
        kept += [str(each) for each in parsed if each not in unwanted] if unwanted else [entry]
    return tuple(kept)


def _is_for_training_job(option: SbatchOption) -> bool:
    is_all_memory = option.name == "--mem" and bool(re.fullmatch(r"0+[A-Za-z]*", option.value))
    return option.name in (*GPU_OPTIONS, *SHAPE_OPTIONS) or names_gpu(*option) or is_all_memory


def _split_off_gpus(option: SbatchOption) -> list[SbatchOption]:
    """Split an option like `--gres=gpu:8,scratch:10` in two, so that the non-GPU resources can be kept."""
    entries = option.value.split(",")
    gpus = [each for each in entries if names_gpu(option.name, each)]
    others = [each for each in entries if each not in gpus]
    if not (gpus and others):
        return [option]
    return [option._replace(value=",".join(part)) for part in (gpus, others)]
