"""The elastic hybrid pool: serving replicas that train for a while, as whole data-parallel replicas, and come back.

A pure state machine. Every call says what happened and when, and returns at once with orders for the members of
loans; what they have done comes back by `report`. `libra.planner.elastic.loan` has the states.

Guarantees.

1. Every GPU has one owner: a loan, or whoever has it in `placement`. A replica is in one loan at most.
2. The core training group never changes by a loan; only a swap of plans resizes it, and then nothing is lent.
3. A loan comes and goes as a whole. Cancelled, out of time, or with one rank lost, all of it goes back to rollout.
4. Late messages have no effect: a report counts for the generation and the state that it names, a gradient for the
   membership epoch in which it was made. The epoch rises whenever a loan begins or ceases to train.
5. One planner writes. Whoever takes over gets a higher token, and older ones are refused.
6. What is refused changes nothing.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf
from types import MappingProxyType
from typing import TypeAlias

from libra.core.errors import UserError
from libra.core.ids import ReplicaId
from libra.planner.elastic.config import ElasticHybridConfig
from libra.planner.elastic.loan import NEXT_STATE, Loan, LoanState, Order, Report
from libra.planner.elastic.signal import BorrowSignal
from libra.planner.elastic.units import Unit, lending_units, num_gpus
from libra.planner.placement import PlacedReplica, Placement
from libra.planner.plan import Plan
from libra.planner.transition import Transition

Orders: TypeAlias = tuple[Order, ...]


class HybridPool:
    """See the module. placement: who owns which GPU when nothing is lent. replica_gpus: of a trainer replica."""

    def __init__(self, placement: Placement, config: ElasticHybridConfig) -> None:
        self.placement = placement
        self.membership_epoch = 0
        self._config = config
        self.replica_gpus = config.replica_gpus(placement.layout)
        self._loans: dict[int, Loan] = {}
        self._generation = 0
        self._signal: BorrowSignal | None = None
        self._planner, self._token = "nobody", 0
        self._swap: Transition | None = None

    # What there is

    @property
    def loans(self) -> Mapping[int, Loan]:
        """Loans by generation, until their replicas serve again."""
        return MappingProxyType(self._loans)

    @property
    def num_lent(self) -> int:
        """Replicas of the trainer that loans make or are about to make."""
        return sum(loan.num_joining for loan in self._loans.values() if loan.is_lent)

    @property
    def next_deadline_s(self) -> float:
        """When `on_time` has something to do at the latest; infinite if never."""
        return min((loan.deadline_s for loan in self._loans.values()), default=inf)

    def capacity(self, live: Sequence[ReplicaId]) -> int:
        """Replicas of the trainer that could be on loan at once, with those that are. live: see `follow`."""
        return self.num_lent + sum(num for _, num in self._lendable(live))

    def counts(self, generation: int, membership_epoch: int) -> bool:
        """Whether a gradient of this loan, made in this epoch, is part of the step."""
        loan = self._loans.get(generation)
        active = loan is not None and loan.state is LoanState.ACTIVE
        return active and membership_epoch == self.membership_epoch

    # What the planner says

    def take_over(self, planner: str) -> int:
        """The token with which this planner writes from now on; tokens given before are refused."""
        self._planner, self._token = planner, self._token + 1
        return self._token

    def follow(self, now: float, token: int, signal: BorrowSignal, live: Sequence[ReplicaId]) -> Orders:
        """Lend or call back until as many trainer replicas are on loan as the signal says.

        Where whole loans do not make that number: not more when lending, not fewer when calling back.
        live: replicas that serve, those to be lent first in front. A signal older than the last is not heard.
        """
        self._check(token)
        if self._signal is not None and signal.step < self._signal.step:
            return ()
        self._signal = signal
        ending, units = self._changes(signal.num_replicas, live)
        orders = [order for loan in ending for order in self._call_back(now, loan, signal.reason)]
        for unit, num_joining in units:
            orders += self._lend(now, unit, num_joining, signal.reason)
        return tuple(orders)

    def outlook(self, num_replicas: int, live: Sequence[ReplicaId]) -> Plan:
        """How the GPUs would be used if `follow` were told to have so many trainer replicas on loan.

        Raises UserError where nobody would serve.
        """
        ending, units = self._changes(num_replicas, live)
        lent = [replica for unit, _ in units for replica in unit]
        num_lent = sum(num_joining for _, num_joining in units)
        for loan in self._loans.values():
            if loan.is_lent and loan not in ending:
                lent += loan.replicas
                num_lent += loan.num_joining
        layout = self.placement.layout
        more = num_lent * self.replica_gpus // layout.model_gpus
        serving = [each.tp for each in self.placement.replicas if each not in lent]
        return Plan(replace(layout, dp=layout.dp + more), tuple(sorted(serving, reverse=True)))

    def make_way(self, now: float, token: int, transition: Transition) -> Orders:
        """A swap of plans is about to begin: what it touches is not lent, and is called back where it is.

        It may begin when `way_is_clear`, and ends with `settle`. Raises UserError, and changes nothing, while another
        one is under way, or where loans could not go on under the new layout.
        """
        self._check(token)
        if self._swap is not None:
            raise UserError("elastic pool: a change of plans is in progress; wait for it to finish")
        self._config.replica_gpus(transition.after.layout)
        self._swap = transition
        in_the_way = [loan for loan in self._by_worth() if self._blocks(loan)]
        return tuple(
            order for loan in in_the_way for order in self._call_back(now, loan, "a change of plans")
        )

    @property
    def way_is_clear(self) -> bool:
        """Whether nothing that the swap touches is on loan."""
        return not any(self._blocks(loan) for loan in self._loans.values())

    def settle(self, token: int, placement: Placement) -> None:
        """The swap is over, or given up, and this is what it left."""
        self._check(token)
        if not self.way_is_clear or not self._lent_replicas() <= set(placement.replicas):
            raise ValueError("elastic pool: a change of plans has taken replicas that are on loan")
        self.placement = placement
        self.replica_gpus = self._config.replica_gpus(placement.layout)
        self._swap = None

    # What happens

    def report(self, now: float, report: Report) -> Orders:
        """Members have done what a state asked of them. When all have, the loan goes on to the next."""
        loan = self._loans.get(report.generation)
        if loan is None or loan.state is not report.state:
            return ()
        if loan.state is LoanState.FETCHING_STATE and report.gpus & loan.waiting_for:
            if loan.state_version not in (-1, report.state_version):
                return self._call_back(now, loan, "members fetched different versions")
            loan = replace(loan, state_version=report.state_version)
        loan = replace(loan, waiting_for=loan.waiting_for - report.gpus)
        self._loans[loan.generation] = loan
        if loan.waiting_for or loan.state is LoanState.ACTIVE:
            return ()
        return self._enter(loan, NEXT_STATE[loan.state], "all members are there")

    def rank_failed(self, now: float, generation: int, gpu: int) -> Orders:
        """A member's process has died. It needs no more to be waited for if the loan is on its way back."""
        loan = self._loans.get(generation)
        if loan is None or gpu not in loan.gpus:
            return ()
        if not loan.is_lent:
            return self.report(now, Report(generation, loan.state, frozenset({gpu})))
        # GPU numbers here are the planner's own, which a launcher need not follow.
        replica_id = next(replica.replica_id for replica in loan.replicas if gpu in replica.gpus)
        return self._call_back(now, loan, f"a rank on the GPUs of replica {replica_id} failed")

    def cancel(self, now: float, generation: int, reason: str = "cancelled") -> Orders:
        """Call a loan back, whether it trains yet or not."""
        loan = self._loans.get(generation)
        return () if loan is None or not loan.is_lent else self._call_back(now, loan, reason)

    def on_time(self, now: float) -> Orders:
        """Call back loans that should train by now. Members that should be gone are told once more."""
        late = [loan for loan in self._by_worth(returning=True) if loan.deadline_s <= now]
        return tuple(
            order for loan in late for order in self._call_back(now, loan, f"{loan.state} took too long")
        )

    def on_train_step(self, now: float, step: int) -> Orders:
        """Call everything back if nobody has renewed the last signal for too long."""
        if self._signal is None or step <= self._signal.step + self._config.elastic_hybrid_signal_ttl_steps:
            return ()
        self._signal = None
        return tuple(
            order for loan in self._by_worth() for order in self._call_back(now, loan, "signal expired")
        )

    # How

    def _changes(
        self, num_replicas: int, live: Sequence[ReplicaId]
    ) -> tuple[list[Loan], list[tuple[Unit, int]]]:
        """Loans to call back, and groups of replicas to lend, until so many trainer replicas are on loan."""
        num_lent, ending, units = self.num_lent, list[Loan](), list[tuple[Unit, int]]()
        for loan in self._by_worth():
            if num_lent - loan.num_joining >= num_replicas:
                num_lent -= loan.num_joining
                ending.append(loan)
        for unit, num_joining in self._lendable(live):
            if num_lent + num_joining <= num_replicas:
                num_lent += num_joining
                units.append((unit, num_joining))
        return ending, units

    def _check(self, token: int) -> None:
        if token != self._token:
            raise UserError(
                f"elastic pool: token {token} does not belong to {self._planner}, the current planner "
                f"({self._token}); let one planner write"
            )

    def _lent_replicas(self) -> set[PlacedReplica]:
        return {replica for loan in self._loans.values() for replica in loan.replicas}

    def _by_worth(self, *, returning: bool = False) -> list[Loan]:
        """Loans, those that have cost the least so far first."""
        loans = (loan for loan in self._loans.values() if returning or loan.is_lent)
        return sorted(loans, key=lambda loan: (loan.state is LoanState.ACTIVE, -loan.generation))

    def _blocks(self, loan: Loan) -> bool:
        swap = self._swap
        if swap is None:
            return False
        return swap.resizes_trainer or any(each.replica_id in swap.touched for each in loan.replicas)

    def _lendable(self, live: Collection[ReplicaId]) -> list[tuple[Unit, int]]:
        """Groups of replicas that can be lent, all of them together, and how many trainer replicas each makes."""
        config, swap = self._config, self._swap
        if not config.elastic_hybrid_planning_enabled or (swap is not None and swap.resizes_trainer):
            return []
        taken = {each.replica_id for each in self._lent_replicas()}.union(swap.touched if swap else ())
        placed = {each.replica_id: each for each in self.placement.replicas if each.replica_id not in taken}
        serving = [placed[each] for each in live if each in placed]
        spare = num_gpus(serving) - max(1, config.elastic_hybrid_min_rollout_gpus)
        room = (config.elastic_hybrid_max_workers or inf) - self.num_lent
        found: list[tuple[Unit, int]] = []
        for unit in lending_units(serving, self.replica_gpus, self.placement.gpus_per_node):
            num_joining = num_gpus(unit) // self.replica_gpus
            if num_gpus(unit) <= spare and num_joining <= room:
                spare -= num_gpus(unit)
                room -= num_joining
                found.append((unit, num_joining))
        return found

    def _lend(self, now: float, unit: Unit, num_joining: int, reason: str) -> Orders:
        self._generation += 1
        deadline_s = now + self._config.elastic_hybrid_join_timeout_s
        loan = Loan(self._generation, LoanState.REQUESTED, unit, num_joining, deadline_s, frozenset())
        return self._enter(loan, LoanState.REQUESTED, reason)

    def _call_back(self, now: float, loan: Loan, reason: str) -> Orders:
        """The one way back, from wherever the loan is."""
        if loan.state is LoanState.ACTIVE:
            self.membership_epoch += 1
        loan = replace(loan, deadline_s=now + self._config.elastic_hybrid_join_timeout_s)
        return self._enter(loan, LoanState.RETURNING, reason)

    def _enter(self, loan: Loan, state: LoanState, reason: str) -> Orders:
        if state is LoanState.ACTIVE:
            self.membership_epoch += 1
            loan = replace(loan, deadline_s=inf)
        loan = replace(loan, state=state, waiting_for=loan.gpus)
        self._loans[loan.generation] = loan
        if state is LoanState.RETURNED:
            del self._loans[loan.generation]
        return (Order(loan.generation, state, loan.replicas, self.membership_epoch, reason),)
