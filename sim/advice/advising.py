"""Searches for a job's fastest setup (GPU layout and engine settings), and builds the `Advice`.

There is one search per placement (colocated or disaggregated) and staleness bound. All share one simulation budget.
"""

import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from libra.config.reading.tree import Document
from libra.core.asynchrony import NO_AGE_LIMIT, plain_number
from libra.core.errors import UserError, without_place
from libra.core.findings import Finding
from libra.frameworks.job import MAX_GPUS, Deployment, Mode
from libra.frameworks.options import GPU, GPUS
from libra.job.findings.margins import error_of
from libra.system.progress_bar import Bar
from sim.advice.diagnosis import diagnosed
from sim.advice.lengths import LENGTHS_FILE
from sim.advice.preparing import Prepared
from sim.advice.readers.source import shown
from sim.advice.request import JOB, Inputs
from sim.advice.result import Advice, Option
from sim.advice.space import FrameworkSpace
from sim.advice.steps import BudgetedTrials, StepTimes
from sim.advice.studies import FrameworkStudy, LibraStudy, Render, Study
from sim.advice.wording import (
    LEAST_GAIN,
    LEAST_MEMORY_GAIN,
    LEAST_TP_GAIN,
    NOT_ADVISED,
    ErrorEstimates,
    ranges_of,
)
from sim.results.judging import Judgement, judge
from sim.searches.halving import Round, climb, search
from sim.searches.setups import with_settings
from sim.searches.space import FAMILIES

_BUDGET_TURNS: Final = 200_000
"""The search budget in simulated turns for up to 64 GPUs. Beyond that, it grows with the square root of the
GPU count.
"""
_USUAL_STALENESS: Final = 2
_FIRST: Final = Round(num_setups=3, num_steps=1, seed=0)
_FAMILIES: Final = replace(_FIRST, num_setups=len(FAMILIES))
_TIE: Final = 1.01
"""Setups within this factor of the fastest step time tie, and the one with the fewest changes wins."""
_OTHER_SIZES: Final = (0.5, 2, 4)
EXECUTOR: Final = "Libra's executor"


def advice_for(inputs: Inputs, *, progress: bool) -> Advice:
    """Search for faster setups of a job and return the advice. Writes no output.

    Raises:
        UserError: If an input is invalid or no setup can run.
    """
    bar = Bar(
        total=_BUDGET_TURNS,
        disable=not progress,
        leave=False,
        delay=0.5,
        mininterval=0.1 if sys.stderr.isatty() else 5.0,
        bar_format="{l_bar}{bar}| {elapsed}",
    )

    def on_work(work: int) -> None:
        bar.total = max(bar.total, bar.n + work)
        bar.update(work)

    def on_stage(name: str, share_done: float) -> None:
        bar.set_description(name, refresh=False)
        # Skip ahead, because most searches finish under budget.
        bar.update(max(0, round(share_done * bar.total) - bar.n))

    with bar, tempfile.TemporaryDirectory(prefix="libra-") as scratch:
        adviser = _Adviser(diagnosed(inputs, Path(scratch), on_work), inputs, Path(scratch))
        bar.total = round(adviser.budget)
        return adviser.advise(on_stage)


def best_setups(prepared: Prepared, inputs: Inputs, scratch: Path) -> list[tuple[Any, Any]]:
    """Return (search space, best setup) for each placement and staleness bound. Used to benchmark the search."""
    return [found[1:] for found in _Adviser(prepared, inputs, scratch).search_modes(lambda name, share: None)]


def _name(mode: Mode) -> str:
    return "colocated" if mode.colocate else "split"


def _age_notes(modes: list[Mode]) -> list[str]:
    """Return notes on what caps sample age in modes whose staleness setting only counts batches started ahead."""
    rules: dict[str, None] = {}
    for mode in modes:
        if mode.max_age == NO_AGE_LIMIT:
            rules["nothing limits a sample's age"] = None
        elif mode.max_age is not None:
            verb = "drops" if mode.drops else "waits for"
            rules[f"the sampler {verb} a group that would be older than {mode.max_age} steps"] = None
    return [f"staleness counts the batches that start ahead, and {rule}" for rule in rules]


def _document(space: Any, setup: Any) -> Document:
    return with_settings(space.document, space.settings(setup))


class _Adviser:
    def __init__(self, prepared: Prepared, inputs: Inputs, scratch: Path) -> None:
        self._prepared, self._inputs, self._scratch = prepared, inputs, scratch
        self._timer = prepared.timer
        self._job: dict[str, Any] = {**prepared.job, "price": inputs.request.price}
        if prepared.evidence is not None:
            self._job["error_basis"] = f"{'the log and ' if prepared.fit else ''}{prepared.evidence.basis}"
        self.budget = _BUDGET_TURNS * max(1.0, self._job["gpus"] / 64) ** 0.5
        self._given: Document | None = None
        self._fit = prepared.fit
        self._files: dict[str, Render] = {}
        self._failures: dict[str, str] = {}
        self._cut_short: list[str] = []

    def advise(self, on_stage: Callable[[str, float], object]) -> Advice:
        prepared, job, study = self._prepared, self._job, self._prepared.study
        on_stage("as given", 0.0)
        options, own = [self._as_given()], Mode(job["colocate"], job["staleness"])
        found = {0: next((each for each in study.modes(own.staleness) if each.colocate == own.colocate), own)}
        setups: dict[int, tuple[Any, Any]] = {}
        for mode, space, setup in self.search_modes(on_stage):
            options.append(self._build_option_with_changes(study, space, setup, _name(mode)))
            found[len(options) - 1], setups[len(options) - 1] = mode, (space, setup)
        if not any(each.step_s for each in options):
            place = self._inputs.request.file or "the job"
            raise UserError(
                f"{place}: {options[0].problem}",
                fix=(
                    "no other setup fits either, so give more ",
                    GPUS,
                    " or another ",
                    GPU,
                ),
            )
        prepared.assumptions += [
            f"no {name} setup is shown: {why[:140]}"
            for name, why in self._failures.items()
            if all(each.name != name for each in options)
        ]
        prepared.assumptions += _age_notes(list(found.values()))
        advised = self._advised(options, setups)
        if prepared.executor is not None:
            on_stage(EXECUTOR, 0.75)
            if advised:  # The executor is compared with the recommended setup.
                self._given = _document(*setups[advised])
            options += self._executor_row(prepared.executor)
        on_stage("other cluster sizes", 0.9)
        curves = dict.fromkeys((advised, self._fastest(options, 1000)))
        scaling = [
            point for i in curves for point in self._scaling_curve(options[i], found[i], setups.get(i))
        ]
        if cut := self._cut_short:
            rows = " and ".join(cut) if len(cut) < 3 else f"{len(cut)} rows"
            prepared.assumptions.append(f"the search ended at its budget for {rows}")
        table = prepared.lengths.table.decode() if prepared.lengths else ""
        if table and (prepared.executor or study.framework == "libra"):
            self._files[LENGTHS_FILE] = lambda folder: table
        not_modelled: list[str] = [*prepared.not_modelled]
        facts = (prepared.settings, not_modelled, prepared.assumptions, prepared.warnings, self._fit)
        return Advice(
            job,
            options,
            advised,
            scaling,
            *facts,
            _files=self._files,
            _inputs=self._inputs.files,
            not_understood=prepared.not_understood,
            reweighting=self._reweighting(options[advised], setups.get(advised)),
        )

    def _advised(self, options: list[Option], setups: dict[int, tuple[Any, Any]]) -> int:
        """Return the index of the option to recommend, and store in that option how much each change saves.

        For an external framework, a setup must reach a minimum speedup, which is higher if it needs more GPU
        memory, so that memory is not spent on a doubtful gain.
        """
        study, bound, given_s = self._prepared.study, self._job["staleness"], options[0].step_s
        if not isinstance(study, FrameworkStudy) or given_s is None:
            return self._fastest(options, bound)
        fixed_s = self._timer.unexplained_s
        own = {i: each for i, each in setups.items() if options[i].staleness <= bound}
        marginal = [
            i
            for i, (space, setup) in own.items()
            if (given_s - fixed_s) / ((options[i].step_s or 0.0) - fixed_s)
            < (LEAST_MEMORY_GAIN if space.takes_more_memory(setup) else LEAST_GAIN)
        ]
        unwanted = marginal if options[0].fits else [0] * bool(own)
        advised = self._fastest(
            [replace(each, step_s=None) if i in unwanted else each for i, each in enumerate(options)], bound
        )
        if study.cost_model.job.unpriced_memory:
            self._warn_of_excluded_setup(study, options[advised])
        if (source := self._inputs.source) and (changes := study.cost_model.job.with_vllm):
            with suppress(UserError):
                tree = study.cost_model.experiment(source.framework.read(source.settings.changed(changes)))
                self._warn_if_faster(shown(source, changes), Document(tree), options[0], "it needs vLLM")
        if advised:
            steps_s = given_s - fixed_s, (options[advised].step_s or 0.0) - fixed_s
            simulated, scale = study.shares(setups[advised][1], steps_s), steps_s[0] / given_s
            options[advised] = replace(
                options[advised],
                shares={name: scale * percent for name, percent in simulated.items()},
                ranges={name: (n, scale * a, scale * b) for name, (n, a, b) in ranges_of(simulated).items()},
            )
        return advised

    def _warn_of_excluded_setup(self, study: FrameworkStudy, advised: Option) -> None:
        """Warn if giving the engines more memory would beat the recommended setup.

        The search skips such setups when it cannot estimate all of the job's memory use. Only the one with
        the best predicted time is simulated here.
        """
        with suppress(UserError):
            space = study.space(study.cost_model.job.deployment.mode, advised.gpus, any_memory=True)
            if space.takes_more_memory(setup := space.first(1)[0]):
                why = "its memory is not estimated; try whether it fits"
                self._warn_if_faster(study.describe(space, setup)[0], _document(space, setup), advised, why)

    def _warn_if_faster(self, changes: list[str], document: Document, rival: Option, why: str) -> None:
        step_s = self._timer.times(document).step_s + self._timer.unexplained_s
        if LEAST_MEMORY_GAIN * step_s < (rival.step_s or 0.0):
            text = f"{'  '.join(changes)} takes a simulated {step_s:,.0f} s a step, but is not advised, since {why}"
            self._prepared.warnings.append(Finding.warning(NOT_ADVISED, text))

    def _step_s(self, space: Any, setup: Any) -> float:
        return self._timer.times(_document(space, setup)).step_s

    def _reweighting(self, advised: Option, found: tuple[Any, Any] | None) -> str:
        """Return a note on a better trainer config that is not recommended because it changes token loss weights.

        Better means faster, or fitting in memory when `advised` does not. Return "" if there is none.
        """
        study = self._prepared.study
        if not (
            isinstance(study, FrameworkStudy) and advised.step_s and any(study.cost_model.job.reweighting)
        ):
            return ""
        trainers, setup = study.trainers, found[1] if found else study.cost_model.job.deployment
        place = setup.train_gpus, study.cost_model.job.shares_gpus(setup.mode)
        if (other := trainers.best(*place, True)) is None or trainers.seconds(other, *place) is not None:
            return ""
        own_s, other_s = (trainers.train_s(each, setup.train_gpus) for each in (setup.trainer, other))
        saved = self._timer.calibration.training * (own_s - other_s) / advised.step_s
        if advised.fits and saved < LEAST_GAIN - 1:
            return ""
        effect = f"save {saved:.0%} of the starred step" if advised.fits else "fit"
        return (
            f"{'  '.join(study.describe(None, replace(setup, trainer=other))[0])} would {effect}, but changes the "
            f"loss, which {self._job['framework_version']} averages in each micro-batch: a token of the longest "
            f"responses would weigh {trainers.weight(other, setup.train_gpus):.2f} instead of "
            f"{trainers.given_weight:.2f}."
        )

    def _modes(self) -> list[Mode]:
        most, own = self._inputs.request.max_staleness, self._job["staleness"]
        bounds = sorted({*range((_USUAL_STALENESS if most is None else most) + 1), own})
        return [mode for bound in bounds for mode in self._prepared.study.modes(bound)]

    def _as_given(self) -> Option:
        job, study = self._job, self._prepared.study
        try:
            times = self._timer.times(given := study.given())
        except UserError as error:
            problem = str(without_place(error, JOB))
            self._prepared.warnings.append(f"the setup as given cannot run: {problem}")
            return Option(
                "as given", job["framework"], job["staleness"], job["colocate"], job["gpus"], problem=problem
            )
        self._given = given
        self._prepared.warnings += [f"as given: {each}" for each in times.warnings]
        fits = not isinstance(study, FrameworkStudy) or study.trainers.fits
        return replace(self._option("as given", job["framework"], given), verdict="", fits=fits)

    def _fastest(self, options: list[Option], staleness: float) -> int:
        """Return the index of the fastest option that uses the job's own framework and meets a staleness bound.

        The user's setup wins near ties. If no option within the bound can run, the bound is ignored.
        """
        times = {
            i: (each.step_s - self._timer.unexplained_s) * (_TIE if i else 1.0)
            for i, each in enumerate(options)
            if each.step_s and each.framework == self._job["framework"]
        }
        within = [i for i in times if options[i].staleness <= staleness]
        return min(within or times, key=times.__getitem__)

    def search_modes(self, on_stage: Callable[[str, float], object]) -> Iterator[tuple[Mode, Any, Any]]:
        """Yield each feasible mode (placement and staleness) with its search space and best setup.

        Unused simulation budget carries over to the next mode.
        """
        study, modes = self._prepared.study, self._modes()
        if isinstance(study, FrameworkStudy):
            with suppress(UserError):  # The user's setup may be unable to run, and then sets no threshold.
                given_s = self._timer.times(study.given()).step_s
                study.trainers.least_gain_s = given_s - given_s / LEAST_MEMORY_GAIN
        weights = [3 * mode.staleness + 2 for mode in modes] + [3 * self._job["staleness"] + 3]
        for i, mode in enumerate(modes):
            label = f"{_name(mode)} at staleness {mode.staleness}"
            on_stage(label, 0.75 * sum(weights[:i]) / sum(weights[:-1]))
            budget = (0.9 * self.budget - self._timer.work) * weights[i] / sum(weights[i:])
            try:
                space = study.space(mode, self._job["gpus"])
                yield mode, space, self._best(study, space, label, budget)
            except UserError as error:
                self._failures.setdefault(_name(mode), str(error))

    def _best(self, study: Study, space: Any, label: str, budget: float) -> Any:
        """Return the fastest candidate, with near ties going to fewer changes. Raises UserError if none can run."""
        if isinstance(space, FrameworkSpace) and space.mode.staleness > self._job["staleness"] + 1:
            # Skip the search: this mode is never recommended, and is the slowest to simulate.
            with suppress(UserError):
                return self._revert_memory_changes(space, space.first(1)[0])
        timer, first = (
            (self._timer.coarse(), _FAMILIES) if label == EXECUTOR else (self._timer.brief(), _FIRST)
        )
        trials = BudgetedTrials(timer, space.document, budget)
        standings = search(space, trials, [first])
        # The executor's other mechanisms ration the KV cache, so try them only if it limits concurrency.
        leader: Any = standings.ranking()[0]
        if label != EXECUTOR or leader.concurrency < self._job["batch_size"]:
            climb(space, trials, standings, _FIRST)
        if label != EXECUTOR:
            self._timer.work = max(self._timer.work, timer.work)  # Both timers draw on the same budget.
        self._cut_short += [label] * bool(trials.num_skipped)
        ranking = standings.ranking()
        near = [each for each in ranking if _TIE * standings.score(each) >= standings.score(ranking[0])]
        best = min(near, key=lambda each: len(study.describe(space, each)[0]))
        if not isinstance(space, FrameworkSpace):
            return best
        with suppress(UserError):
            other = space.with_given_tp(best)
            if other and self._step_s(space, other) <= LEAST_TP_GAIN * self._step_s(space, best):
                best = other
        return self._revert_memory_changes(space, best)

    def _revert_memory_changes(self, space: FrameworkSpace, best: Deployment) -> Deployment:
        """Undo engine changes that cost GPU memory, if their speedup is within the simulation's error."""
        best_s = self._step_s(space, best)
        for fields in (("memory_share",), ("eager", "graph_limit")):
            with suppress(UserError):
                other = space.with_given(best, fields)
                if other and self._step_s(space, other) <= LEAST_MEMORY_GAIN * best_s:
                    best = other
        return best

    def _build_option_with_changes(self, study: Study, space: Any, setup: Any, name: str) -> Option:
        """Build the `Option` for a setup, with its config changes, and register its output file."""
        changes, render = study.describe(space, setup)
        option = self._option(name, study.framework, document := _document(space, setup))
        for warning in self._timer.times(document).warnings:
            self._prepared.warnings.append(f"{option.name} at staleness {option.staleness}: {warning}")
        file = "libra.yaml" if name == EXECUTOR else f"{name}-{option.staleness}{study.suffix}"
        scratch = str(self._scratch.resolve() / LENGTHS_FILE)
        if render(self._scratch) is None:
            if not (self._inputs.source and self._inputs.source.is_log):
                why = "its settings are computed or in another file"
                self._prepared.warnings.append(
                    f"{file} is not written, because {why}; make these changes yourself: {', '.join(changes)}"
                )
            return replace(option, changes=changes)
        self._files[file] = lambda folder: (render(folder) or "").replace(scratch, LENGTHS_FILE)
        return replace(option, changes=changes, file=file)

    def _executor_row(self, study: LibraStudy) -> list[Option]:
        job = self._job
        try:
            space = study.space(Mode(False, job["staleness"]), job["gpus"], any_placement=True)
            budget = max(0.15 * self.budget, 0.9 * self.budget - self._timer.work)
            setup = self._best(study, space, EXECUTOR, budget)
            option = self._build_option_with_changes(study, space, setup, EXECUTOR)
        except UserError as error:
            self._prepared.assumptions.append(f"{EXECUTOR} is left out: {str(error)[:160]}")
            return []
        return [replace(option, changes=[f"libra executor run {option.file}"])]

    def _scaling_curve(self, option: Option, mode: Mode, found: tuple[Any, Any] | None) -> list[Option]:
        """Return `option` (if it fits) and the best predicted setups at other GPU counts, for a scaling plot.

        All setups have the same `mode`, and the analytical step model chooses them. Each step time is that of
        `option`, times the ratio between the two setups in a short simulation.

        Args:
            found: The option's search space and setup. With these, an external framework's other step times
                are extrapolated with the analytical model instead of simulated.
        """
        study, name = self._prepared.study, f"{_name(mode)}, staleness {mode.staleness}"
        points = [replace(option, name=name, changes=[], file="")] * option.fits
        own, brief = _document(*found) if found else study.given(), self._timer.brief()
        for num_gpus in (int(factor * option.gpus) for factor in _OTHER_SIZES):
            if not 1 <= num_gpus <= MAX_GPUS:
                continue
            with suppress(UserError):  # The job may not fit on this number of GPUs.
                space = study.space(mode, num_gpus)
                document = _document(space, setup := space.plain(space.first(1)[0]))
                if found and isinstance(space, FrameworkSpace):
                    factor = space.predicted_s(setup) / found[0].predicted_s(found[1])
                elif num_gpus > option.gpus or brief.expected_work(document) < 0.1 * self.budget:
                    factor = brief.times(document).step_s / brief.times(own).step_s
                else:
                    continue
                times = self._timer.times(own).scaled(factor)
                points.append(replace(self._option(name, study.framework, document, times), verdict=""))
        return sorted(points, key=lambda each: each.gpus)

    def _option(
        self, name: str, framework: str, document: Document, times: StepTimes | None = None
    ) -> Option:
        resolved, times = self._timer.resolved(document), times or self._timer.times(document)
        experiment, price = resolved.experiment, self._job["price"]
        step_s = max(times.step_s + self._timer.unexplained_s, times.step_s / 10)
        outside_s = times.measurement.metrics["evaluation_outside_s"]
        hours = (step_s * self._job["steps"] + (outside_s if outside_s > 0 else 0)) / 3600
        error = error_of(experiment)
        evidence, ratios, verdict = self._prepared.evidence or ErrorEstimates(error["percent"], ""), None, ""
        if self._given is not None:
            given, fixed_s = self._timer.times(self._given), step_s - times.step_s
            was_on_policy = not self._timer.resolved(self._given).experiment.batches_ahead
            adds_asynchrony = was_on_policy and experiment.batches_ahead > 0
            found, (low, high) = _judged(given, times, evidence, adds_asynchrony=adds_asynchrony)
            evidence = replace(evidence, margin=found.margin_percent)
            # The fraction of the step that a setup can affect.
            share = given.step_s / (given.step_s + fixed_s)
            ratios, verdict = (1 + share * (low - 1), 1 + share * (high - 1)), found.speed
        low_s, high_s = self._range_s(evidence, times.step_s, step_s)
        gpu_hours = hours * experiment.cluster.num_gpus
        is_serial = experiment.colocate or not experiment.batches_ahead
        return Option(
            "partly colocated" if name == "split" and experiment.colocate else name,
            framework,
            plain_number(experiment.batches_ahead),
            experiment.colocate and not experiment.dedicated_replicas,
            experiment.cluster.num_gpus,
            experiment.train_gpus,
            str(experiment.train_layout()),
            experiment.heterogeneous_rollout.tp_list(),
            step_s=step_s,
            hours=hours,
            gpu_hours=gpu_hours,
            cost=None if price is None else price * gpu_hours,
            error_percent=100 * max(high_s - step_s, step_s - low_s) / step_s,
            bottleneck=_bottleneck(times, self._fit, is_serial=is_serial),
            verdict=verdict,
            step_range_s=(low_s, high_s),
            ratio_range=ratios,
            margin_percent=None if ratios is None or evidence.measured else evidence.margin,
            attention_dp=experiment.heterogeneous_rollout.attention_dp,
        )

    def _range_s(self, evidence: ErrorEstimates, simulated_s: float, step_s: float) -> tuple[float, float]:
        """Return the 80 % prediction interval of a step time, in seconds.

        If costs were calibrated to a log, the interval reflects the logged step-to-step variation and the
        error of predicting a change from the logged setup.
        """
        if (fit := self._fit) is None:
            return evidence.step_range(step_s)
        ratio, spread = simulated_s / (fit["step_s"] - fit["extra_s"]), 1 + fit["error_percent"] / 100
        low, high = (ratio, ratio) if abs(ratio - 1) < 0.01 else evidence.ratio_range(ratio)
        low_s, high_s = (step_s + simulated_s * (each / ratio - 1) for each in (low, high))
        edited_s = step_s * self._prepared.if_edited
        return min(max(low_s, step_s / 10) / spread, edited_s), max(high_s * spread, edited_s)


def _judged(
    given: StepTimes, own: StepTimes, evidence: ErrorEstimates, *, adds_asynchrony: bool
) -> tuple[Judgement, tuple[float, float]]:
    """Return the verdict on step times `own` against the baseline `given`, and the interval of own / given."""
    pairs, ratio = [(given.measurement, own.measurement)], own.step_s / given.step_s
    if evidence.measured is None:
        found = judge(pairs, "step_s")
        return found, replace(evidence, margin=found.margin_percent).ratio_range(
            ratio, adds_asynchrony=adds_asynchrony
        )
    low, high = evidence.ratio_range(ratio, adds_asynchrony=adds_asynchrony)
    return judge(pairs, "step_s", range_percent=(100 * (low - 1), 100 * (high - 1)), has_margin=False), (
        low,
        high,
    )


def _bottleneck(times: StepTimes, fit: dict[str, Any] | None, *, is_serial: bool) -> str:
    """Return the name of the stage that dominates a step. `is_serial` means that rollout and training alternate."""
    rollout_s = min(times.generation_s, times.step_s - times.training_s) if is_serial else times.generation_s
    unexplained = {row["stage"]: row["unexplained_s"] for row in fit["diagnosis"]} if fit else {}
    if unexplained and max(unexplained.values()) > max(rollout_s, times.training_s):
        return max(unexplained, key=unexplained.__getitem__)
    if times.training_s > (rollout_s if is_serial else 0.8 * times.step_s):
        return "training"
    if times.step_s - rollout_s - times.training_s * is_serial > max(rollout_s, times.training_s):
        return "weight sync"
    return "long tail" if times.tail_s > rollout_s / 2 else "rollout"
