"""Finds alternatives to a search's winner: no optimizations, other staleness, fewer GPUs or higher tool limits."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil
from typing import Any, Final

from libra.config.document import apply_overrides
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.core.asynchrony import AGE, AHEAD
from libra.core.errors import UserError
from libra.job.choices import is_chosen
from libra.job.resolved import hash_tree
from libra.job.spec import SEQUENCES
from sim.results.explaining.bottleneck import own_time_cause, slot_cause
from sim.runner.estimating import expected_steps
from sim.searches.batching import together
from sim.searches.confirming import Confirmed, FreshSeeds, SameData
from sim.searches.halving import Round, Standings, rounds_of
from sim.searches.measurements import throughput
from sim.searches.progress import Progress
from sim.searches.racing import TIE, Race, best_plain
from sim.searches.setups import Setup
from sim.searches.space import FAMILIES, Space
from sim.searches.trials import Trial

_NODES: Final = "cluster.num_nodes"
_PER_NODE: Final = "cluster.gpus_per_node"
_PLACEMENT_KEYS: Final = (
    "train_gpus",
    "colocate",
    "heterogeneous_rollout.instances",
    "trainer.train_dp_size",
)
_REPLANNED_UNLESS_SET: Final = (
    *(f"trainer.train_{size}_size" for size in ("tp", "pp", "cp", "ep")),
    "trainer.micro_batch_tokens",
    SEQUENCES,
)

_KEPT_SHARE: Final = 0.9
"""The fraction of the throughput that a smaller cluster must retain to be recommended."""
_PROMISING_SHARE: Final = 0.86
"""The fraction of the throughput that a smaller cluster must retain in approximate runs to be considered further."""
_SCREENED_SETUPS: Final = 3
"""The number of initial candidates that screen a smaller cluster. By default, one per placement, with streaming."""
_MAX_CONSECUTIVE_MISSES: Final = 2
"""Stop shrinking the cluster after this many consecutive sizes fail, or once a power of two fails. One
failure is not conclusive, because two nodes may beat three.
"""
_EXPECTED_NUM_SEARCHES: Final = 8
"""The approximate cost of finding all alternatives, as a multiple of the steps simulated for one. This
includes the short runs on smaller clusters.
"""
_AHEAD: Final = {1: "1 batch ahead", 2: "2 batches ahead"}
_PLAIN_FILE: Final = "choice_plain.yaml"
_SLOTS_FILE: Final = "choice_more_slots.yaml"
_AHEAD_FILE: Final = "choice_ahead_{}.yaml"
_FEWER_FILES: Final = ("choice_fewer_gpus.yaml", "choice_ahead_fewer_gpus.yaml")
CHOICE_FILES: Final = (_PLAIN_FILE, _SLOTS_FILE, *map(_AHEAD_FILE.format, _AHEAD), *_FEWER_FILES)


@dataclass(frozen=True, slots=True)
class Scope:
    """The options that limit what a search may vary, passed on to `Space`."""

    keep: Collection[str]
    static: bool
    fp8: bool


class VariedSpace(Space):
    """The search space of a job with config overrides applied.

    Each setup's settings include the overrides, so its results are stored apart from the original job's.
    """

    def __init__(self, document: Document, changes: Mapping[str, Any], scope: Scope) -> None:
        self.changes = dict(changes)
        super().__init__(
            _changed(document, changes, scope), keep=scope.keep, static=scope.static, fp8=scope.fp8
        )

    def settings(self, setup: Setup) -> dict[str, Any]:
        """Return the config overrides for a setup, including this space's own changes."""
        return self.changes | super().settings(setup)


def _changed(given: Document, changes: Mapping[str, Any], scope: Scope) -> Document:
    """Return a copy of the config with `changes` applied. May raise UserError.

    If the cluster size changes, the planner chooses a new placement that fits.
    """
    document = given.copy()
    apply_overrides(document, changes, "the search")
    if _NODES not in changes:
        return document
    for key in (*_PLACEMENT_KEYS, *(key for key in _REPLANNED_UNLESS_SET if is_chosen(given, key))):
        document.remove(key)
    if "colocate" in scope.keep:
        apply_overrides(document, {"colocate": bool(given.tree.get("colocate"))}, "the search")
    return document


def _with_batches_ahead(experiment: ExperimentConfig, ahead: int) -> dict[str, Any]:
    """Return config overrides that let rollout run `ahead` batches ahead of training.

    A separately configured limit on sample age is never lowered.
    """
    if experiment.max_batches_ahead is None:
        return {AGE: ahead}
    return {AHEAD: ahead, AGE: max(ahead, experiment.max_head_offpolicyness)}


def _smaller_clusters(experiment: ExperimentConfig) -> list[dict[str, Any]]:
    """Return config overrides for smaller clusters, largest first: whole nodes, then parts of a node."""
    num_nodes, per_node = experiment.cluster.num_nodes, experiment.cluster.gpus_per_node
    eighths = {ceil(num_nodes * part / 8) for part in range(1, 8)}
    halves = {num_nodes >> times for times in range(1, num_nodes.bit_length())}
    sizes = [(count, per_node) for count in sorted((eighths | halves) - {num_nodes}, reverse=True)]
    sizes += [(1, count) for count in range(per_node - 1, 0, -1) if count % 2 == 0 or count == 1]
    return [{_NODES: count, _PER_NODE: gpus} for count, gpus in sizes]


def _num_gpus_of(changes: Mapping[str, Any]) -> int:
    return changes[_NODES] * changes[_PER_NODE]


@dataclass(frozen=True, slots=True)
class Choice:
    """One recommended way to run the job: the winning setup or an alternative.

    Attributes:
        changes: The staleness, cluster size, or tool and reward limit settings that differ from the user's job.
    """

    name: str
    file: str
    space: Space
    setup: Setup
    confirmed: Confirmed
    changes: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(slots=True)
class Chooser:
    """Finds alternatives to the winning setup by repeating the search on modified jobs.

    Each search uses a quarter of the candidates and skips the longest round.

    Attributes:
        checked: The simulation runner that ranked the original job's setups.
        rounds: The rounds of that ranking.
        notes: Messages for the user on missing alternatives and on the job's other bottlenecks.
    """

    checked: SameData
    scope: Scope
    rounds: Sequence[Round]
    fresh: FreshSeeds
    progress: Progress
    notes: list[str] = field(default_factory=list[str])
    _spaces: dict[str, Space] = field(default_factory=dict[str, Space])

    def choices(self, winner: Choice, standings: Standings[Setup]) -> list[Choice]:
        """Search for and return the alternatives to the winning setup."""
        ranking = sum(each.num_setups * each.num_steps for each in self._rounds(winner.space))
        num_steps = _EXPECTED_NUM_SEARCHES * (
            ranking + len(self.fresh.seeds) * expected_steps(winner.space.given)
        )
        self.progress.begin("searching the choices", num_steps)
        plain, fewer, (ahead, others) = together(
            partial(self._plain, winner, standings),
            partial(self._on_fewer_gpus, winner, _FEWER_FILES[0]),
            partial(self._asynchronous, winner),
        )
        return [each for each in (plain, *ahead, fewer, *others) if each is not None]

    def _asynchronous(self, winner: Choice) -> tuple[list[Choice], Sequence[Choice | None]]:
        """Search for alternatives in which rollout runs 1 or 2 batches ahead of training.

        Returns:
            Those alternatives, and follow-ups with fewer GPUs or higher tool limits (None where none was found).
        """
        limits = [each for each in _AHEAD if each != winner.space.given.experiment.batches_ahead]
        found = together(*(partial(self._search_batches_ahead, winner, each) for each in limits))
        ahead = [each for each in found if each is not None]
        most = max(each.confirmed.rate for each in (winner, *ahead))
        fastest = next(each for each in (winner, *ahead) if each.confirmed.rate >= TIE * most)
        if fastest is winner:
            return ahead, [self._with_more_slots([winner])]
        return ahead, together(
            partial(self._on_fewer_gpus, fastest, _FEWER_FILES[1]),
            partial(self._with_more_slots, [winner, fastest]),
        )

    def _plain(self, winner: Choice, standings: Standings[Setup]) -> Choice | None:
        space, setup = winner.space, best_plain(winner.space, standings)
        if setup is None or winner.setup.mechanisms.isdisjoint(space.mechanisms):
            return None
        confirmed = self.fresh.run(winner.confirmed.source, str(setup), space.settings(setup))
        return None if confirmed.error else Choice("no mechanisms", _PLAIN_FILE, space, setup, confirmed)

    def _search_batches_ahead(self, winner: Choice, ahead: int) -> Choice | None:
        changes = _with_batches_ahead(winner.space.given.experiment, ahead)
        try:
            return self._best(_AHEAD[ahead], _AHEAD_FILE.format(ahead), winner, changes)
        except UserError as error:
            self.notes.append(f"no setup with {_AHEAD[ahead]}: {error}")
            return None

    def _on_fewer_gpus(self, parent: Choice, file: str) -> Choice | None:
        """Find a setup on the fewest GPUs that keeps `_KEPT_SHARE` of the throughput of `parent`, or None.

        Short runs first screen ever smaller clusters. The promising clusters are then searched,
        smallest first, until one passes on held-out seeds.
        """
        experiment = parent.space.given.experiment
        name = f"{parent.name}, fewer GPUs" if parent.changes else "fewer GPUs"
        sizes = [{**parent.changes, **each} for each in _smaller_clusters(experiment)]
        promising: list[tuple[dict[str, Any], Setup]] = []
        misses: list[str] = []
        for changes in sizes:
            screened = self._screen_cluster(parent, changes)
            if isinstance(screened, Setup):
                promising, misses = [(changes, screened), *promising], []
                continue
            misses.append(screened)
            if len(misses) == _MAX_CONSECUTIVE_MISSES or _num_gpus_of(changes).bit_count() == 1:
                break
        for changes, setup in promising:
            race = self._race(name, parent, changes)
            try:
                if not self._stays_promising(parent, race.space, setup):
                    continue
                standings = race.ranked(self._checked(race.space))
                if not self._stays_promising(parent, race.space, standings.ranking()[0]):
                    continue
                found = self._confirmed(race, standings, file, changes)
            except UserError:  # The longer runs failed at this size.
                continue
            if found.confirmed.rate >= _KEPT_SHARE * parent.confirmed.rate:
                return found
        if sizes:
            subject = f"with {parent.name}, no" if parent.changes else "at the job's own staleness, no"
            nearest = f"; {misses[0]}" if misses and not promising else ""
            self.notes.append(f"{subject} smaller cluster keeps nine tenths of the throughput{nearest}")
        return None

    def _screen_cluster(self, parent: Choice, changes: Mapping[str, Any]) -> Setup | str:
        """Check with short runs whether a smaller cluster nearly matches the throughput of `parent`.

        Returns the setup that does, or why the cluster falls short.
        """
        first, size = self._rounds(parent.space)[0], f"on {_num_gpus_of(changes)} GPUs"
        try:
            space = self._space(changes)
            setups = list(dict.fromkeys([*_setups_like(parent, space), *space.first(_SCREENED_SETUPS)]))
        except UserError as error:
            return f"{size}: {error}"
        reference = Trial(str(parent.setup), parent.space.settings(parent.setup), first.num_steps, first.seed)
        whole, rates = throughput(self._checked(parent.space).trials.run([reference])), dict[Setup, float]()
        for batch in (setups[:1], setups[1:]):  # The first resembles the parent and usually suffices.
            trials = [
                Trial(str(setup), space.settings(setup), first.num_steps, first.seed) for setup in batch
            ]
            rates |= zip(
                batch, (throughput([each]) for each in self._checked(space).run(trials)), strict=True
            )
            if max(rates.values()) >= _PROMISING_SHARE * whole:
                return max(rates, key=rates.__getitem__)
        return f"{size}, a first round keeps {100 * max(rates.values()) / whole:.0f} % of it"

    def _stays_promising(self, parent: Choice, space: Space, best: Setup) -> bool:
        """Return whether setup `best` on a smaller cluster nears the throughput of `parent` in an approximate run.

        A search without approximate runs skips this check and returns True.
        """
        if not self.checked.trials.is_rough:
            return True
        smaller, whole = together(
            *(
                partial(self.fresh.first(1).run, self._checked(own).trials, str(setup), own.settings(setup))
                for own, setup in ((space, best), (parent.space, parent.setup))
            )
        )
        return smaller.rate >= _PROMISING_SHARE * whole.rate

    def _with_more_slots(self, parents: Sequence[Choice]) -> Choice | None:
        """Search again with a higher concurrency or rate limit on tool or reward calls, or return None.

        The search starts from the first setup in `parents` that such a limit slows. If there is none, a note on
        the time spent in tools may be added instead.
        """
        for parent in parents:
            run = parent.confirmed.record()
            if slots := slot_cause(run.summary, run):
                name = f"{parent.name}, more slots" if parent.changes else "more slots"
                keys = ", ".join(f"{key}={value}" for key, value in slots.settings.items())
                self.notes.append(f"{slots.cause}{keys and f'; the choice with more slots has {keys}'}")
                if not keys:  # The limit belongs to an external service.
                    return None
                try:
                    return self._best(name, _SLOTS_FILE, parent, {**parent.changes, **slots.settings})
                except UserError as error:
                    self.notes.append(f"no setup with more slots: {error}")
                    return None
        self.notes += _faster_tools_notes(parents[0])
        return None

    def _best(self, name: str, file: str, parent: Choice, changes: Mapping[str, Any]) -> Choice:
        """Search the job with `changes` applied, starting from the setup in `parent`, and return the best.

        Raises UserError if the search fails, or its best setup fails on a held-out seed.
        """
        race = self._race(name, parent, changes)
        return self._confirmed(race, race.ranked(self._checked(race.space)), file, changes)

    def _confirmed(
        self, race: Race, standings: Standings[Setup], file: str, changes: Mapping[str, Any]
    ) -> Choice:
        standings, confirmed, _ = race.confirmed(self._checked(race.space), standings)
        setup = standings.ranking()[0]
        if confirmed.error:
            raise UserError(f"the best ({setup}) failed on a fresh seed: {confirmed.error}")
        return Choice(race.name, file, race.space, setup, confirmed, changes)

    def _race(self, name: str, parent: Choice, changes: Mapping[str, Any]) -> Race:
        space = self._space(changes)
        is_brief = parent.setup.sync == space.sync_modes[0]  # No other sync mode helped the parent.
        also = _setups_like(parent, space)
        return Race(space, self._rounds(space), self.fresh, self.progress, name, also, is_brief)

    def _space(self, changes: Mapping[str, Any]) -> Space:
        key = hash_tree(dict(changes))
        if key not in self._spaces:
            self._spaces[key] = VariedSpace(self.checked.trials.document, changes, self.scope)
        return self._spaces[key]

    def _rounds(self, space: Space) -> list[Round]:
        experiment = space.given.experiment
        count, ahead = ceil(self.rounds[0].num_setups / 4), ceil(experiment.batches_ahead)
        num_steps = max(self.rounds[-1].num_steps, min(experiment.total_steps, 2 * (ahead + 1)))
        return rounds_of(count, num_steps, ahead, experiment.seed, experiment.total_steps)[:2]

    def _checked(self, space: Space) -> SameData:
        trials = replace(self.checked.trials, document=space.document, given=space.given)
        return replace(self.checked, trials=trials, given_trials=self.checked.trials)


def _setups_like(parent: Choice, space: Space) -> list[Setup]:
    """Adapt the setup in `parent` to another search space, and return it in a list, or [] if invalid.

    The optimizations and GPU placement are kept. If the cluster differs, the best predicted placement of the
    same kind (colocated or disaggregated) is used instead.
    """
    setup, plan = parent.setup, parent.setup.plan
    if space.given.experiment.cluster != parent.space.given.experiment.cluster:
        alike = [each.plan for each in space.first(len(FAMILIES)) if each.colocated == setup.colocated]
        if not alike:
            return []
        plan = alike[0]
    found = space.setup(plan, colocated=setup.colocated, mechanisms=setup.mechanisms)
    return [found] if space.allows(found) else []


def _faster_tools_notes(winner: Choice) -> list[str]:
    """Return a note on the possible gain from faster tools, sandbox starts or rewards, if any.

    The gain is estimated, because no setting controls these times.
    """
    run = winner.confirmed.record()
    metrics = run.summary
    if not (found := own_time_cause(metrics, run)):
        return []
    share = max(metrics[f"straggler_{part}_share"] for part in ("start", "tool", "reward"))
    most = 100 * (1 / (1 - share / 2) - 1)  # Amdahl's law
    return [
        f"with the winner, {found.cause}; halving that time would give at most {most:+.0f} % (not simulated)"
    ]
