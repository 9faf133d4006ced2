"""Searches the choices that stand beside a search's winner: work ahead, fewer GPUs, and more slots."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from typing import Any, Final

from libra.core.errors import UserError
from libra.record.results._gpu_time import run_metrics
from sim.results._explaining.outside import own_time_cause, slot_cause
from sim.search._confirming import Confirmed, FreshSeeds
from sim.search._progress import Progress
from sim.search._same_data import SameData
from sim.search._simplest import TIE, best_plain, prefer_simplest
from sim.search._variants import Scope, VariedSpace, num_gpus_of, smaller_clusters, with_batches_ahead
from sim.search.halving import Round, Standings, rounds_of, search
from sim.search.setups import Setup
from sim.search.space import FAMILIES, Space
from sim.search.trials import Trial, throughput

KEPT_SHARE: Final = 0.9
"""Fewer GPUs must keep this share of the throughput."""
_PROMISING_SHARE: Final = 0.86
"""From this share on in a first, short round, a smaller cluster is searched in full."""
_MOST_MISSES: Final = 2
"""Smaller clusters are tried until so many in a row fail. A model may suit two nodes better than three."""
_AHEAD: Final = {1: "1 batch ahead", 2: "2 batches ahead"}
_PLAIN_FILE: Final = "choice_plain.yaml"
_SLOTS_FILE: Final = "choice_more_slots.yaml"
_AHEAD_FILE: Final = "choice_ahead_{}.yaml"
_FEWER_FILES: Final = ("choice_fewer_gpus.yaml", "choice_ahead_fewer_gpus.yaml")
CHOICE_FILES: Final = (_PLAIN_FILE, _SLOTS_FILE, *map(_AHEAD_FILE.format, _AHEAD), *_FEWER_FILES)


@dataclass(frozen=True, slots=True)
class Choice:
    """A way to run the job. changes: the limits, GPUs or slots in which it differs from the job as given."""

    name: str
    file: str
    space: Space
    setup: Setup
    confirmed: Confirmed
    changes: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(slots=True)
class Chooser:
    """Searches the job again for each choice, with a third of the candidates and without the longest round.

    checked: the trials of the job itself. notes: why a choice is missing, and what else limits the job.
    """

    checked: SameData
    scope: Scope
    num_candidates: int
    fresh: FreshSeeds
    progress: Progress
    notes: list[str] = field(default_factory=list[str])

    def choices(self, winner: Choice, standings: Standings[Setup]) -> list[Choice]:
        """Return the choices beside the winner of these standings."""
        ahead = list(self._with_work_ahead(winner))
        most = max(each.confirmed.rate for each in (winner, *ahead))
        fastest = next(each for each in (winner, *ahead) if each.confirmed.rate >= TIE * most)
        parents = [winner] if fastest is winner else [winner, fastest]
        fewer = [self._on_fewer_gpus(*pair) for pair in zip(parents, _FEWER_FILES, strict=False)]
        found = [self._plain(winner, standings), *ahead, *fewer, self._with_more_slots(parents)]
        return [each for each in found if each is not None]

    def _plain(self, winner: Choice, standings: Standings[Setup]) -> Choice | None:
        space, setup = winner.space, best_plain(winner.space, standings)
        if setup is None or winner.setup.mechanisms.isdisjoint(space.mechanisms):
            return None
        confirmed = self.fresh.run(self.checked.trials, str(setup), space.settings(setup))
        return None if confirmed.error else Choice("no mechanisms", _PLAIN_FILE, space, setup, confirmed)

    def _with_work_ahead(self, winner: Choice) -> Iterator[Choice]:
        experiment, parent = winner.space.given.experiment, winner
        for ahead, name in _AHEAD.items():
            if ahead == experiment.batches_ahead:
                continue
            try:
                parent = self._best(
                    name, _AHEAD_FILE.format(ahead), parent, with_batches_ahead(experiment, ahead)
                )
            except UserError as error:
                self.notes.append(f"no setup with {name}: {error}")
            else:
                yield parent

    def _on_fewer_gpus(self, parent: Choice, file: str) -> Choice | None:
        """Go down through the cluster's sizes by short runs, and up again until one holds on the fresh seeds."""
        experiment = parent.space.given.experiment
        prefix = f"{parent.name}, " if parent.changes else ""
        self.progress.begin(f"{prefix}fewer GPUs", 0)
        sizes = [{**parent.changes, **each} for each in smaller_clusters(experiment)]
        promising: list[dict[str, Any]] = []
        misses: list[str] = []
        for changes in sizes:
            if miss := self._shortfall(parent, changes):
                misses.append(miss)
            else:
                promising, misses = [changes, *promising], []
            if len(misses) == _MOST_MISSES:
                break
        for changes in promising:
            try:
                found = self._best(f"{prefix}fewer GPUs", file, parent, changes)
            except UserError:  # Its longer runs have failed.
                continue
            if found.confirmed.rate >= KEPT_SHARE * parent.confirmed.rate:
                return found
        if sizes:
            subject = f"with {parent.name}, no" if parent.changes else "at the job's own staleness, no"
            nearest = f"; {misses[0]}" if misses and not promising else ""
            self.notes.append(f"{subject} smaller cluster keeps nine tenths of the throughput{nearest}")
        return None

    def _shortfall(self, parent: Choice, changes: Mapping[str, Any]) -> str:
        """Return why short runs on a smaller cluster do not promise enough, or an empty string if they do."""
        first, size = self._rounds(parent.space)[0], f"on {num_gpus_of(changes)} GPUs"
        try:
            space = VariedSpace(self.checked.trials.document, changes, self.scope)
            setups = dict.fromkeys([*_like(parent, space), *space.first(len(FAMILIES))])
        except UserError as error:
            return f"{size}: {error}"
        reference = Trial(str(parent.setup), parent.space.settings(parent.setup), first.num_steps, first.seed)
        whole, best = throughput(parent.confirmed.source.run([reference])), 0.0
        for setup in setups:
            trial = Trial(str(setup), space.settings(setup), first.num_steps, first.seed)
            best = max(best, throughput(self._checked(space).run([trial])))
            if best >= _PROMISING_SHARE * whole:
                return ""
        return f"{size}, a first round keeps {100 * best / whole:.0f} % of it"

    def _with_more_slots(self, parents: Sequence[Choice]) -> Choice | None:
        """Return the first of these that waits for slots, with enough of them. Otherwise note what tools cost."""
        if "straggler_slot_wait_share" not in parents[0].confirmed.measurements[0].metrics:
            self.notes.append(
                "an earlier release ran the winner, and did not record its waits for slots and tools"
            )
            return None
        for parent in parents:
            run = parent.confirmed.record()
            if slots := slot_cause(run_metrics(run), run):
                name = f"{parent.name}, more slots" if parent.changes else "more slots"
                keys = ", ".join(f"{key}={value}" for key, value in slots.settings.items())
                self.notes.append(f"{slots.reason}{keys and f'; the choice with more slots has {keys}'}")
                if not keys:  # The limit is a service's own.
                    return None
                try:
                    return self._best(name, _SLOTS_FILE, parent, {**parent.changes, **slots.settings})
                except UserError as error:
                    self.notes.append(f"no setup with more slots: {error}")
                    return None
        self.notes += _faster_tools(parents[0])
        return None

    def _best(self, name: str, file: str, parent: Choice, changes: Mapping[str, Any]) -> Choice:
        """Search the changed job, beginning with setups like the parent's. Raises UserError."""
        space = VariedSpace(self.checked.trials.document, changes, self.scope)
        checked, rounds = self._checked(space), self._rounds(space)
        confirming = len(self.fresh.seeds) * self.fresh.num_steps
        self.progress.begin(name, confirming + sum(each.num_setups * each.num_steps for each in rounds))
        standings = search(space, checked, rounds, also=_like(parent, space))
        prefer_simplest(space, checked, standings, rounds)
        setup = standings.ranking()[0]
        confirmed = self.fresh.run(checked.trials, f"{name}, {setup}", space.settings(setup))
        if confirmed.error:
            raise UserError(f"the best ({setup}) failed on a fresh seed: {confirmed.error}")
        return Choice(name, file, space, setup, confirmed, changes)

    def _rounds(self, space: Space) -> list[Round]:
        experiment = space.given.experiment
        count, ahead = ceil(self.num_candidates / 3), ceil(experiment.batches_ahead)
        return rounds_of(count, self.fresh.num_steps, ahead, experiment.seed)[:2]

    def _checked(self, space: Space) -> SameData:
        trials = replace(self.checked.trials, document=space.document, given=space.given)
        return replace(self.checked, trials=trials, given_trials=self.checked.trials)


def _like(parent: Choice, space: Space) -> list[Setup]:
    """Return the parent's mechanisms on its own placement, or on other GPUs on the model's best of that kind."""
    setup, plan = parent.setup, parent.setup.plan
    if space.given.experiment.cluster != parent.space.given.experiment.cluster:
        alike = [each.plan for each in space.first(len(FAMILIES)) if each.colocated == setup.colocated]
        if not alike:
            return []
        plan = alike[0]
    found = space.setup(plan, colocated=setup.colocated, mechanisms=setup.mechanisms)
    return [found] if space.allows(found) else []


def _faster_tools(winner: Choice) -> list[str]:
    """Return a line if steps wait for tools, starts or rewards. No setting changes their time, so it estimates."""
    run = winner.confirmed.record()
    metrics = run_metrics(run)
    if not (cause := own_time_cause(metrics, run)):
        return []
    share = max(metrics[f"straggler_{part}_share"] for part in ("start", "tool", "reward"))
    most = 100 * (1 / (1 - share / 2) - 1)  # Amdahl's law
    return [
        f"with the winner, {cause.reason}; halving that time would give at most {most:+.0f} % (not simulated)"
    ]
