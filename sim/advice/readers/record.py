"""Conversion of a verl job's run record into a log summary: config, lengths and step times."""

from pathlib import Path

import numpy as np

from libra.core.errors import UserError
from libra.frameworks import verl
from libra.frameworks.hosted import HostedJob, steps_of, stored_job
from libra.frameworks.settings import flat_entries
from libra.planner.history import sizes_of
from libra.results.attempts import attempts_of
from libra.workloads.recorded import RecordedSource, record_folder
from sim.advice.readers.logs import Dump, Log


def read_record(path: Path) -> Log:
    """Summarize a verl job's run record as a `Log`, raising `UserError` for any other record."""
    attempts_of(path)  # This rebuilds the record of a job that was killed.
    folder = record_folder(path)
    hosted = stored_job(folder)
    if not isinstance(hosted, HostedJob):
        problem = (
            "is no record of a verl job" if hosted is None else "was recorded without verl's configuration"
        )
        raise UserError(problem, place=path, fix="give the job's script, and this folder as its workload")
    job, steps, sizes = hosted.job(), steps_of(folder), sizes_of(RecordedSource(folder))
    steps_s = steps.steps_s
    generation_s = training_s = step_s = None
    if job.deployment.mode.staleness:
        steps_s = np.diff(steps.ended_s)  # Use end times, as asynchronous samples start several steps ahead.
        step_s = float(np.median(steps_s)) if len(steps_s) else None
    else:
        generation_s = float(np.mean(steps.ended_s - steps.began_s))
        if len(steps_s):  # The median leaves out the steps that validate or save a checkpoint.
            training_s = float(np.median(steps.gaps_s))
            step_s = generation_s + training_s
    return Log(
        path,
        tuple(steps_s.tolist()),
        step_s,
        generation_s,
        training_s,
        response_tokens=float(sizes.output_tokens.mean()),
        turns=float(sizes.num_turns.mean()),
        rounds=float(steps.sizes.mean()) / (job.generated or job.batch_size) if job.filters else None,
        steps=[{} for _ in steps.sizes],
        notes=("training is all the time between two rollouts, with the weight sync",) * bool(training_s),
        dump=Dump(path, verl, flat_entries(hosted.config, str(path))),
        recorded=hosted,
    )
