"""Plays one job on the executor and in the simulator, and checks every property."""

import contextlib
import io
import logging
import warnings
from dataclasses import dataclass, field

import sim
from libra.core.errors import UserError
from libra.record.learning import read_curve
from libra.record.reader import Run
from libra.results.attempts import last_attempt
from sim.results.run import RunResult
from tests.support.whole_system.executor_run import ExecutorRun, StuckError
from tests.support.whole_system.job import Job
from tests.support.whole_system.properties.agreement import check_agreement
from tests.support.whole_system.properties.batches import check_outages
from tests.support.whole_system.properties.commands import check_later_commands
from tests.support.whole_system.properties.engines import check_engines
from tests.support.whole_system.properties.evaluations import check_evaluations
from tests.support.whole_system.properties.folder import check_folder, check_plans, trained_batches
from tests.support.whole_system.properties.messages import (
    check_drops,
    check_endings,
    check_messages,
    check_speculation,
)
from tests.support.whole_system.properties.record import Record, check_replay, check_tables
from tests.support.whole_system.properties.simulation import check_batch_sizes, check_simulation
from tests.support.whole_system.scene import Scene
from tests.support.whole_system.simulator_run import simulate_at_mock_speed


@dataclass
class Played:
    """The result of `play`.

    Attributes:
        broken: The details of each property that did not hold.
        refusal: Why the executor did not accept the job, or "".
        executed: The record of the executor's last attempt.
        said: What both sides printed and logged.
        needed_jitter: Whether the two sides differed at first; see `properties/agreement.py`.
    """

    job: Job
    broken: dict = field(default_factory=dict)
    refusal: str = ""
    executed: Run | None = None
    simulated: Run | None = None
    said: str = ""
    needed_jitter: bool = False

    def __str__(self):
        seed = self.job.seed
        lines = [f"seed {seed}: {what}: {details}" for what, details in self.broken.items()]
        job = f"{seed} --mix" if self.job.mix else seed
        again = f"Repeat it with: python -m tests.support.whole_system {job} --keep FOLDER"
        return "\n".join([*lines, str(self.job), again])


def play(job, folder, *, always_simulates=True):
    """Play a job in a new folder, and return a `Played`. A broken property raises nothing.

    always_simulates: False simulates only a job that must agree, which saves a third of the time.
    """
    scene, file = Scene(job), job.write(folder)
    played = Played(job, scene.broken)
    with captured_output() as said, scene.must_not_raise("the job"), contextlib.suppress(StuckError):
        _play(scene, file, played, said, always_simulates)
    played.said = said.getvalue()
    (folder / "said.txt").write_text(played.said)
    return played


def play_cleanly(job, folder):
    """Play a job that the executor must accept, and assert that it keeps every property."""
    played = play(job, folder)
    assert not played.refusal, played.refusal
    assert not played.broken, played.broken
    return played


@contextlib.contextmanager
def captured_output():
    """Collect what is printed to stderr or logged."""
    said = io.StringIO()
    logging.getLogger().addHandler(handler := logging.StreamHandler(said))
    try:
        with contextlib.redirect_stderr(said), warnings.catch_warnings(action="ignore"):
            yield said
    finally:
        logging.getLogger().removeHandler(handler)


def _play(scene, file, played, said, always_simulates):
    job, run, out = scene.job, ExecutorRun(scene, file), file.parent / "simulated"
    try:
        run.complete()
    except UserError as error:
        played.refusal = str(error)
        with contextlib.suppress(UserError):
            scene.require(sim.check(file).simulated_only, "only the executor refuses the job", error)
        return
    if job.further_steps:
        job.set({"total_steps": job.get("total_steps") + job.further_steps}).write(file.parent)
        scene.happened.append("extended")
        run.complete()
    check_messages(scene, said.getvalue())
    check_endings(scene, run.endings)
    check_outages(scene)
    records = _check_executor(scene, run, said.getvalue())
    played.executed = Run.open(last_attempt(run.root))
    if job.must_agree:
        played.simulated = simulate_at_mock_speed(file, out)
        played.needed_jitter = not check_agreement(scene, played.executed, played.simulated, file)
    elif always_simulates and (simulated := check_simulation(scene, file, out)):
        played.simulated = simulated
        check_batch_sizes(scene, simulated, trained_batches(run.root), records)
    if played.simulated and job.seed % 11 == 10:
        _use_results(job, run.root, out)


def _check_executor(scene, run, said):
    """Check all that the run has stored, and return the records of the attempts that were not killed."""
    for path in sorted(run.root.glob("attempts/[0-9]*")):
        check_replay(scene, path)
    records = []
    for books in scene.attempts:
        if books.record:
            records.append(record := Record(books.record))
            check_tables(scene, books, record)
            check_engines(scene, books, record)
            check_drops(scene, record, said)
    check_folder(scene, run.root, records)
    check_plans(scene, run.plans)
    if scene.job.get("executor.evaluation"):
        check_evaluations(scene, run.root, len(trained_batches(run.root)), said)
    if len(scene.attempts) == 2:  # The first holds only what happened before the run began.
        check_speculation(scene, read_curve(run.root / "steps.jsonl"), said)
    if scene.job.seed % 2:
        check_later_commands(scene, run.root, run.plans[-1].resolved)
    return records


def _use_results(job, root, simulated):
    """Do what users do with a run. These are dear, so only some jobs get them."""
    str(RunResult(last_attempt(root)))
    str(RunResult(simulated))
    str(sim.compare(simulated, root))
    if len(Run.open(last_attempt(root)).train_steps) > 1:
        config = {
            key: job.config[key] for key in job.config.keys() - {"executor", "sim", "global_resource_planner"}
        }
        workload = {"kind": "run", "path": str(last_attempt(root)), "order": "file"}
        str(sim.run(config | {"workload": workload, "trainer.implementation": "libra"}))
