"""Layouts of several pipelines: those in use are taken, and what cannot run is refused by name and value."""

import pytest

from libra.fleet.registration import Pool, RegistrationRefused, register
from libra.fleet.topology import GpuShare, check_topology, disjoint_split, read_gpu_ids, shares_of_variables
from tests.unit.libra.fleet.layouts import NAMES, is_taken, specs_of, values_of


@pytest.mark.parametrize(
    "texts",
    [
        ("0", "0,1,2", "3", "1,2,3"),
        ("0", "0,1", "1", "0,1"),
        ("0,1", "0-3", "2,3", "0,1,2,3"),
        ("1,0", "3,2,1,0", " 2 ,3,", "0, 1,,2-3"),
    ],
)
def test_layouts_in_use_are_taken(texts: tuple[str, ...]) -> None:
    assert is_taken(values_of(*texts), Pool(1, 4), 1, "own")


def test_only_the_strict_form_refuses_full_cross_overlap() -> None:
    """Together the two trainers take everything, one alone leaves the other's half."""
    values = values_of("0,1", "0-3", "2,3", "0-3")
    assert [is_taken(values, Pool(1, 4), 1, spare_rank) for spare_rank in ("none", "own", "pool")] == [
        True,
        True,
        False,
    ]


def test_a_spare_rank_is_a_whole_one() -> None:
    """Two GPUs are left, one of each engine: as a count that would be enough."""
    shares = (GpuShare((1, 2), (0, 1, 2, 3)),)
    specs = specs_of(shares, Pool(1, 4), 2)
    with pytest.raises(RegistrationRefused, match="own trainer would take GPUs of every rank of 2 among 0-3"):
        check_topology(specs, Pool(1, 4))
    check_topology(specs, Pool(1, 4), "none")


def test_an_engine_fits_a_node() -> None:
    spec = register("a", {"actor_infer": 4}, {"actor_infer": range(4)}, Pool(2, 2))
    with pytest.raises(RegistrationRefused, match="an engine of 4 GPUs does not fit a node of 2"):
        check_topology([spec], Pool(2, 2))


RIGHT = ("0", "0,1", "1", "0,1")


@pytest.mark.parametrize(
    ("index", "text", "problem"),
    [
        (0, "a,b", "'a' is not a GPU id"),
        (1, "0,-1", "'-1' is not a GPU id"),
        (1, "0,4", "the pool has no GPU 4; it has 0 to 3"),
        (1, "0-400000000000", "the pool has no GPU 400000000000"),
        (2, "1-0", "'1-0' runs backwards; write 0-1"),
        (3, " ,, ", "' ,, ' names no GPU"),
    ],
)
def test_a_wrong_variable_is_named_with_its_value(index: int, text: str, problem: str) -> None:
    texts = list(RIGHT)
    texts[index] = text
    with pytest.raises(RegistrationRefused) as caught:
        shares_of_variables(values_of(*texts), Pool(1, 4))
    assert str(caught.value).startswith(f"{NAMES[index]}: {problem}")


def test_all_four_variables_or_none() -> None:
    assert shares_of_variables({"HOME": "/"}, Pool(1, 4)) is None
    assert shares_of_variables(values_of("", " ", "", ""), Pool(1, 4)) is None
    with pytest.raises(
        RegistrationRefused, match=r"^MILES_DUAL_P2_INFER: not set, while MILES_DUAL_P1_TRAIN, .*_P2_TRAIN is"
    ):
        shares_of_variables(values_of("0", "0,1", "1", " "), Pool(1, 4))


def test_halves_of_the_pool() -> None:
    assert disjoint_split(Pool(1, 4), 2, 1) == (GpuShare((0,), (0, 1)), GpuShare((2,), (2, 3)))
    assert [share.rollout for share in disjoint_split(Pool(3, 2), 2, 1, 3)] == [(0, 1), (2, 3), (4, 5)]


@pytest.mark.parametrize(
    ("num_gpus", "problem"),
    [
        (2, "the pool is too small"),
        (3, "the pool is too small"),
        (5, "1 would be idle"),
        (6, "2 would be idle"),
    ],
)
def test_halves_that_are_not_the_whole_pool_are_refused(num_gpus: int, problem: str) -> None:
    """And the message says how to give other parts."""
    with pytest.raises(RegistrationRefused, match=f"^rollout_gpus: .*{problem}.*MILES_DUAL_P1_TRAIN"):
        disjoint_split(Pool(1, num_gpus), 2, 1)


def test_a_trainer_larger_than_its_half_is_not_cut() -> None:
    with pytest.raises(RegistrationRefused, match=r"^train_gpus: 3 are more than the 2"):
        disjoint_split(Pool(1, 4), 2, 3)


def test_ids_are_read_as_given() -> None:
    assert read_gpu_ids("3, 0-1 ,,1", "x", Pool(1, 4)) == (3, 0, 1, 1)
