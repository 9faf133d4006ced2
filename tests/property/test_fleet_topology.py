"""Which layouts of two pipelines are taken, against the rules written down a second time, by brute force."""

from functools import cache
from itertools import combinations
from typing import TypeAlias

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from libra.fleet.registration import Pool
from libra.fleet.topology import VARIABLES, SpareRank
from tests.support.examples import examples
from tests.unit.libra.fleet.layouts import is_taken, values_of

Ids: TypeAlias = tuple[int, ...]


@cache
def _possible_ranks(size: int, pool: Pool) -> list[frozenset[int]]:
    """Every set of so many GPUs that may be one rank: part of a node, or whole nodes."""
    per_node = pool.gpus_per_node
    nodes = [range(first, first + per_node) for first in range(0, pool.num_gpus, per_node)]
    found: set[frozenset[int]] = set()
    if size in (1, 2, 4, 8):
        found = {frozenset(node[at : at + size]) for node in nodes for at in range(per_node - size + 1)}
    for first, last in combinations(range(len(nodes) + 1), 2):
        if (last - first) * per_node == size:
            found.add(frozenset(gpu for node in nodes[first:last] for gpu in node))
    return list(found)


@cache
def _ranks(gpus: frozenset[int], size: int, pool: Pool) -> tuple[frozenset[int], ...]:
    """The one way to make ranks of exactly these GPUs; none where there is none."""
    for ranks in combinations(_possible_ranks(size, pool), len(gpus) // size):
        if sum(map(len, ranks)) == len(gpus) and frozenset[int]().union(*ranks) == gpus:
            return ranks
    return ()


def _rules(pipelines: list[tuple[Ids, Ids]], pool: Pool, tp: int, spare_rank: SpareRank) -> bool:
    trainers = {gpu for train, _ in pipelines for gpu in train}
    for train, infer in pipelines:
        if len(set(train)) < len(train) or len(set(infer)) < len(infer) or tp > pool.gpus_per_node:
            return False
        if not set() < set(train) <= set(infer) <= set(range(pool.num_gpus)):
            return False
        ranks = _ranks(frozenset(infer), tp, pool)
        if not ranks or not _ranks(frozenset(train), len(train), pool):
            return False
        taken = {"none": set[int](), "own": set(train), "pool": trainers}[spare_rank]
        if taken and not any(rank.isdisjoint(taken) for rank in ranks):
            return False
    return True


SIX_GPUS = (Pool(1, 6), Pool(2, 3), Pool(3, 2))
FEASIBLE = {(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (2, 3), (3, 2)}
"""TP and nodes of six GPUs where some layout leaves a rank to rollout."""


@pytest.mark.parametrize("pool", SIX_GPUS, ids=str)
@pytest.mark.parametrize("tp", [1, 2, 3, 4])
def test_of_all_layouts_of_six_gpus_those_are_taken_that_the_rules_allow(pool: Pool, tp: int) -> None:
    subsets = [found for size in range(7) for found in combinations(range(6), size)]
    some = False
    for train in subsets:
        for infer in subsets:
            texts = [",".join(map(str, gpu_ids)) or "," for gpu_ids in (train, infer)]
            taken = is_taken(values_of(*texts, *texts), pool, tp, "own")
            assert taken == _rules([(train, infer)], pool, tp, "own"), (train, infer)
            some |= taken
    assert some == ((tp, pool.num_nodes) in FEASIBLE)


@st.composite
def _pipeline(draw: st.DrawFn, pool: Pool) -> tuple[Ids, Ids]:
    """Mostly GPUs side by side and the trainer's among them; sometimes anything, twice and outside included."""
    if draw(st.integers(0, 4)) == 0:
        anything = st.lists(st.integers(0, pool.num_gpus), max_size=6).map(tuple)
        return draw(anything), draw(anything)
    first, start, end, last = sorted(draw(st.integers(0, pool.num_gpus)) for _ in range(4))
    return tuple(range(start, end)), tuple(range(first, last))


@settings(max_examples=examples(200), deadline=None)
@given(st.data())
def test_order_blanks_and_the_other_pipeline_change_nothing_else(data: st.DataObject) -> None:
    pool: Pool = data.draw(st.sampled_from([*SIX_GPUS, Pool(1, 4), Pool(2, 2)]))
    tp = data.draw(st.sampled_from([1, 2]))
    spare_rank: SpareRank = data.draw(st.sampled_from(["none", "own", "pool"]))
    pipelines = [data.draw(_pipeline(pool)) for _ in VARIABLES]
    comma, step = data.draw(st.sampled_from([",", " , ", ",,", ", ,"])), data.draw(st.sampled_from([1, -1]))
    texts = [comma.join(map(str, gpu_ids[::step])) + comma for one in pipelines for gpu_ids in one]
    assert is_taken(values_of(*texts), pool, tp, spare_rank) == _rules(pipelines, pool, tp, spare_rank)
