"""Runs a benchmarked method's simulations, with caching, and checks them against the benchmark's rules."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import nan
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import numpy as np
import pandas as pd

from libra.config.schema import ExperimentConfig
from libra.core.asynchrony import groups_ahead
from libra.core.bookkeeping.apply import apply
from libra.core.bookkeeping.reduce import reduce
from libra.core.errors import UserError
from libra.core.findings import with_code
from libra.core.ids import ActionId, NodeId, ReplicaId
from libra.core.invariants import InvariantViolation
from libra.core.state import ClusterState
from libra.cost.training.step_time import TrainCost
from libra.job.planning import problem_of
from libra.job.policies.requirements import ahead_limits
from libra.job.resolved import Resolved
from libra.planner.problem import Problem
from libra.planner.train_options import train_layouts
from libra.policies.train_loop import TrainLoop
from libra.record.frames import Frame
from libra.record.reader import Run
from libra.record.trajectory_history import GIVEN_FILE
from libra.workloads.shaping.groups import size_range
from sim.backend.bounds.any_setup import SetupBounds, setup_bounds
from sim.backend.cluster import build_backend
from sim.backend.config import sim_config
from sim.backend.plan import ReplicaPlan
from sim.benchmarking.result import BOUND, Outcome
from sim.benchmarking.suite import AXIS, BASELINE, STALENESS, MethodSweep, Scenario, as_given
from sim.benchmarking.text import THROUGHPUT
from sim.results.data.conditions import job_statement
from sim.results.data.job_differences import NEVER_ACTED, stored_warnings, unused_settings
from sim.results.explaining.summary import run_warnings
from sim.results.explaining.sweep import OPEN_SIZES
from sim.results.progress import progress_bar
from sim.results.sweep import SweepResult
from sim.runner.provenance import Provenance
from sim.sweeps.config import CELLS
from sim.sweeps.execute import Backend, Output, is_finished, run_cells
from sim.sweeps.grid import Grid, entries_of, expand
from sim.sweeps.opening import opened_sweep

_RESIZING: Final = ["StartReplica", "ResizeTrainer"]


@dataclass(frozen=True, slots=True)
class Simulations:
    """Simulates the scheduling methods of one benchmark call, and caches the results in `folder`.

    `entry` is the name of the user's method.
    """

    folder: Path
    code: Provenance
    backend: Backend
    fresh: bool
    entry: str = ""
    _opened: set[str] = field(default_factory=set[str])

    def outcomes(self, method: str, sweep: MethodSweep, scenarios: Sequence[Scenario]) -> list[Outcome]:
        if not sweep.cases:
            return [
                Outcome(method, each, False, "refused", causes=[sweep.refused[each.name]])
                for each in scenarios
            ]
        with self._runner(method, sweep) as runner:
            return list(runner.outcomes(scenarios))

    def cells(self, method: str, sweep: MethodSweep, keys: Sequence[tuple[str, int]]) -> Frame:
        """Run a method's simulations unless cached, and return its whole sweep's metrics.

        `keys` and the result's index are (case, seed) pairs. A case is one scenario on one GPU layout.
        """
        with self._runner(method, sweep) as runner:
            return runner.run(keys, "checking")

    def record(self, method: str, sweep: MethodSweep, key: tuple[str, int]) -> Run:
        """Return a simulation's record, running it unless cached. `key` is ("SCENARIO-LAYOUT", seed)."""
        with self._runner(method, sweep) as runner:
            runner.run([key], "recording")
            return runner.record(*key)

    @contextmanager
    def _runner(self, method: str, sweep: MethodSweep) -> Iterator["_Runner"]:
        grid, is_first = expand(sweep.document), method not in self._opened
        self._opened.add(method)
        directory = self.folder / ("entries" if method == self.entry else "references") / _folder_name(method)
        settled = set() if is_first else {cell.name for cell in grid.cells}
        fresh = self.fresh and is_first
        with opened_sweep(
            directory, grid, sweep.document, self.code, level="full", fresh=fresh, settled=settled
        ) as output:
            yield _Runner(method, sweep, grid, output, self.backend)


def _broken_rules(run: Run, setup: Mapping[str, Any], resolved: Resolved) -> str:
    lines = [*broken_rules(run, setup), *_broken_by_actions(run, resolved)]
    return f"{'; '.join(lines)} (seed {run.config['seed']})" if lines else ""


def _folder_name(method: str) -> str:
    return quote(method, safe="+").replace(".", "%2E")


class _Runner:
    """Runs the simulations that the benchmark needs for one scheduling method."""

    def __init__(self, method: str, sweep: MethodSweep, grid: Grid, output: Output, backend: Backend) -> None:
        self._method, self._sweep, self._output, self._backend = method, sweep, output, backend
        self._cells = {(cell.point[AXIS], cell.seed): cell for cell in grid.cells}

    def outcomes(self, scenarios: Sequence[Scenario]) -> Iterator[Outcome]:
        """Try every GPU layout on each scenario's first seed, then run the fastest on the remaining seeds."""
        cases = self._sweep.cases
        tried = {
            each.name: [(case, each.seeds[0]) for case in cases if cases[case][0] == each.name]
            for each in scenarios
        }
        cells = self.run([key for keys in tried.values() for key in keys], "tuning")
        speeds = {name: cells.loc[keys, THROUGHPUT].dropna() for name, keys in tried.items()}
        best = {name: each.idxmax()[0] for name, each in speeds.items() if len(each)}
        reported = {
            each.name: [(best[each.name], seed) for seed in each.seeds[1:]]
            for each in scenarios
            if each.name in best
        }
        cells = self.run([key for keys in reported.values() for key in keys], "measuring")
        for each in scenarios:
            yield self._outcome(each, cells.loc[tried[each.name] + reported.get(each.name, [])])

    def _outcome(self, scenario: Scenario, cells: Frame) -> Outcome:
        """Summarize the method's simulations in one scenario, and check them against the rules."""
        sweep = self._sweep
        is_oracle = any("foresight" in each.asks for each in entries_of(sweep.resolved))
        outcome = partial(Outcome, self._method, scenario, is_oracle)
        if scenario.name in sweep.refused:
            return outcome("refused", causes=[sweep.refused[scenario.name]])
        causes = list(sweep.lost[scenario.name])
        warned: list[tuple[str, str]] = []
        for (case, seed), row in cells.iterrows():
            place = f"{sweep.cases[case][1]}, seed {seed}"
            if row["status"] == "finished":
                warned += [(place, line) for line in _all_warnings(self.record(case, seed))]
            else:
                causes.append(f"{place}: {row['error'] or 'cut off at sim.max_sim_s'}")
        reported = cells.drop(index=scenario.seeds[0], level="seed")
        if reported.empty or (reported["status"] != "finished").any():
            return outcome("failed", causes=causes, warnings=warned)
        case, runs = reported.index[0][0], reported.droplevel(AXIS)
        setup, resolved = sweep.cases[case][1], sweep.resolved[list(sweep.cases).index(case)]
        recorded = [self.record(case, seed) for seed in runs.index]
        broken = (_broken_rules(run, scenario.setups_of(self._method)[setup], resolved) for run in recorded)
        runs = runs.join(pd.DataFrame([self._extra_metrics(run, scenario) for run in recorded], runs.index))
        first = self.record(case, runs.index[0])  # Reopened, so that the outcome keeps no loaded tables.
        return outcome(
            "finished",
            setup,
            runs,
            causes,
            broken_rule=next(filter(None, broken), ""),
            never_acted=list(_idle_mechanisms(recorded, resolved)),
            warnings=warned,
            changes_setup=not scenario.is_open and any(map(changes_setup, recorded)),
            files=files_read(recorded),
            job=job_statement(recorded),
            record=lambda: first,
        )

    def _extra_metrics(self, run: Run, scenario: Scenario) -> dict[str, float]:
        """Return the benchmark's metrics that a run's summary lacks.

        They measure uneven sample lengths and prompt reordering. The baseline's runs also get the scenario's
        upper bound on throughput.
        """
        figures = {"step_length_spread": step_length_spread(run), **_reordering(run)}
        if self._method == BASELINE:
            least_s = _least_makespan_s(as_given(scenario, run.config["seed"]))
            figures[BOUND] = run.summary[THROUGHPUT] * run.summary["makespan_s"] / least_s
        return figures

    def record(self, case: str, seed: int) -> Run:
        """Open the record of a simulation, which must have finished."""
        return Run.open(self._output.directory / CELLS / self._cells[case, seed].name)

    def run(self, keys: Sequence[tuple[str, int]], phase: str) -> Frame:
        """Run the simulations in `keys` unless cached, and return the whole sweep's metrics.

        Each key is ("SCENARIO-LAYOUT", seed). `phase` labels the progress bar.
        """
        directory, cells = self._output.directory, [self._cells[key] for key in keys]
        if missing := [cell for cell in cells if not is_finished(directory, cell.name)]:
            with progress_bar("cell", total=len(missing), desc=f"{self._method}: {phase}", delay=0) as bar:
                run_cells(self._output, missing, self._backend, lambda _: bar.update())
        frame = SweepResult(directory).frame.set_index([AXIS, "seed"])
        is_untrained = (frame["status"] == "finished") & ~(frame[THROUGHPUT] > 0)
        frame.loc[is_untrained, ["status", "error", THROUGHPUT]] = ["failed", "it trained on nothing", None]
        return frame


def bounds_of(resolved: Resolved, problem: Problem) -> SetupBounds:
    """Return lower bounds on the makespan over all of the problem's rollout and trainer layouts.

    Raises `ValueError` if the job cannot be bounded.
    """
    backend = build_backend(resolved)
    assert backend.cluster is not None
    replicas: list[ReplicaPlan] = []
    for cost in problem.replicas:
        with suppress(UserError):  # Next to a colocated trainer, the smallest TP size may not fit.
            replicas.append(backend.cluster.replica(ReplicaId(0), cost.tp, NodeId(0)))
    trainers = [
        TrainCost(problem.gpu, problem.model, layout, problem.train_cost, problem.gpus_per_node)
        for layout in train_layouts(problem, problem.num_gpus)
    ]
    if not trainers:
        raise ValueError("no trainer that the planner knows fits")
    timeout_s = sim_config(resolved).call_limit_s
    return setup_bounds(backend.workload, replicas, trainers, resolved.experiment, tool_timeout_s=timeout_s)


def _least_makespan_s(resolved: Resolved) -> float:
    """Return a lower bound on a job's makespan under any GPU layout, or NaN if none can be computed.

    The bound holds even if tool sandboxes are started ahead of time.
    """
    problem = problem_of(resolved)
    problem = replace(problem, trainer=replace(problem.trainer, **OPEN_SIZES))
    try:
        return bounds_of(resolved, problem).started_ahead_s
    except ValueError:  # The job uses speculative decoding or shared prompts, or runs out of prompts.
        return nan


def broken_rules(run: Run, setup: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each benchmark rule that a run broke, such as the batch size or staleness bound.

    Args:
        setup: The scenario's settings, without the method's overrides.
    """
    steps = run.train_steps
    sizes = steps["num_trajectories"].to_numpy()
    if len(sizes) != setup["total_steps"]:
        yield f"it made {len(sizes)} of the {setup['total_steps']} updates"
    if len(wrong := steps[sizes != setup["batch_size"]]):
        yield f"its updates had {size_range(sizes)} samples, not batch_size={setup['batch_size']}, {_first(wrong)}"
    if len(stale := steps[steps["staleness_max"] > setup[STALENESS]]):
        most = stale["staleness_max"].max()
        yield f"its staleness reached {most:g}, above the bound of {setup[STALENESS]}, {_first(stale)}"
    if len(unpublished := _unpublished(run)):
        interval = run.config["sync_interval"]
        yield f"it skipped a weight sync that sync_interval={interval} asks for, {_first(unpublished)}"
    if GIVEN_FILE in run.manifest["files"]:
        yield "it was given the trajectories of earlier runs, which no other method knows"


def _broken_by_actions(run: Run, resolved: Resolved) -> Iterator[str]:
    """Replay a run's events and actions on a fresh cluster state, and yield any rule violations.

    The checks during the run are not enough. A policy can bypass them by mutating the state that it is shown,
    and a custom admission policy can ignore the limit on trajectories in flight.
    """
    experiment = resolved.experiment
    limits, most = ahead_limits(experiment), experiment.max_concurrent_rollouts
    state = ClusterState(
        training=True,
        max_head_offpolicyness=experiment.max_head_offpolicyness,
        max_environments=limits.max_live if limits else 0,
    )
    has_exceeded = is_too_far = False
    for step in run.steps():
        try:
            reduce(state, step.now_s, step.event)
            for action_id, action in enumerate(step.actions, step.first_action_id):
                apply(state, ActionId(action_id), action)
        except InvariantViolation as error:
            yield (
                f"a policy wrote to its view or to an event, without which the run breaks invariant {error}, "
                f"{_at(step.now_s)}"
            )
            return
        if state.num_active > most and not has_exceeded:
            has_exceeded = True
            yield (
                f"it had {state.num_active} trajectories in flight, above max_concurrent_rollouts={most}, "
                f"{_at(step.now_s)}"
            )
        if not is_too_far and _exceeds_batches_ahead(state, experiment):
            is_too_far = True
            yield f"it started more than max_batches_ahead={experiment.batches_ahead:g} allows, {_at(step.now_s)}"


def _exceeds_batches_ahead(state: ClusterState, experiment: ExperimentConfig) -> bool:
    """Return whether more prompt groups have been started than `max_batches_ahead` allows.

    A custom admission policy could ignore this limit. The allowance is based on the latest published weights,
    because one replica may load them before the others.
    """
    if experiment.max_batches_ahead is None:
        return False
    per_step = experiment.batch_size // experiment.n_samples
    due = (state.trainer.published_version - state.first_version + 1) * per_step
    held = state.num_groups_started - state.num_groups_discarded
    return held > due + groups_ahead(experiment.max_batches_ahead, per_step)


def _unpublished(run: Run) -> Frame:
    """Return the training steps that skipped a scheduled weight sync.

    The last step is exempt, because nothing waits for its weights.
    """
    if run.config["cost"]["sync"]["mode"] == "none":
        return run.train_steps.iloc[:0]
    steps = run.train_steps.iloc[:-1]
    is_due = steps["version"] % run.config["sync_interval"] == 0
    return steps[is_due & steps["publish_started_s"].isna()]


def _first(steps: Frame) -> str:
    return f"first in step {steps['version'].iloc[0]:g}, at {steps['started_s'].iloc[0]:,.1f} s"


def _at(now_s: float) -> str:
    return f"first at {now_s:,.1f} s"


def _idle_mechanisms(runs: Sequence[Run], resolved: Resolved) -> Iterator[str]:
    """Yield a message for each enabled feature that never took effect in these runs of one GPU layout."""
    yield from unused_settings(runs)
    yield from with_code(stored_warnings(runs), "never_acted")
    experiment, training = resolved.experiment, resolved.policies["training"].entry.policy
    if experiment.stream_training and not any(run.train_steps["streamed_s"].any() for run in runs):
        yield f"stream_training {NEVER_ACTED}, because no gradients were computed ahead of a step"
    if experiment.global_resource_planner.enabled and not any(
        run.summary["num_plan_changes"] for run in runs
    ):
        yield f"replanning {NEVER_ACTED}, because no run changed its first plan"
    if not any(run.replicas["num_loads"].any() for run in runs):
        because = f"{NEVER_ACTED}, because no replica loaded weights while it served"
        if getattr(training, "load_weights", TrainLoop.load_weights) is not TrainLoop.load_weights:
            yield f"load_weights {because}"
        if experiment.rollout_weight_reload_strategy != "parallel":
            yield f"rollout_weight_reload_strategy {because}"


def changes_setup(run: Run) -> bool:
    """Return whether a planner or another policy chose the run's rollout replicas or trainer GPUs."""
    has_planner = run.config["global_resource_planner"]["enabled"]
    return has_planner or bool(run.actions["type"].isin(_RESIZING).any())


def files_read(runs: Sequence[Run]) -> list[str]:
    """Return the names of the files that were read during these runs."""
    return sorted({Path(path).name for run in runs for path in run.host.get("files", {})})


def step_length_spread(run: Run) -> float:
    """Return the max/min ratio of the mean output length across training steps."""
    trained = run.trajectories.query("place == 'trained'")
    means = np.asarray(trained.groupby("train_step")["output_tokens"].mean(), float)
    return float(means.max() / means.min())


def _reordering(run: Run) -> dict[str, float]:
    """Measure how much a run sorted its prompts by output length, which can inflate throughput.

    The prompt groups are split into batches twice: in the order in which they started, and in the workload's
    order. Both metrics are 1 if the orders match, and sorting raises them.

    Returns:
        order_spread: The max/min ratio of the batches' mean lengths in start order, divided by that in
            workload order.
        order_tail: The sum of the batches' longest trajectories in workload order, divided by that in start
            order. Gathering stragglers in one batch shortens all others.
    """
    trained = run.trajectories.query("place == 'trained'")
    starts: Frame = run.actions.query("type == 'StartTrajectory'").groupby("trajectory_id")["action_id"].max()
    started = trained.assign(start=trained["trajectory_id"].map(starts))
    groups = started.groupby("group_id").agg(
        start=("start", "min"), mean=("output_tokens", "mean"), longest=("output_tokens", "max")
    )
    num_steps = len(run.train_steps)
    own_spread, own_tail = _batch_lengths(groups.sort_values("start"), num_steps)
    given_spread, given_tail = _batch_lengths(groups, num_steps)
    return {"order_spread": own_spread / given_spread, "order_tail": given_tail / own_tail}


def _batch_lengths(groups: Frame, num_steps: int) -> tuple[float, float]:
    batches = groups.groupby(np.arange(len(groups)) * num_steps // len(groups))
    means = batches["mean"].mean()
    return float(means.max() / means.min()), float(batches["longest"].max().sum())


def _all_warnings(run: Run) -> list[str]:
    """Return the simulator's warnings about a run, and those that its policies raised."""
    return [*run_warnings(run), *run.host.get("warnings", [])]
