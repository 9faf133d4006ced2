"""Independent parts of a search share their batches, and a failure ends all of them."""

import threading
from functools import partial

import pytest

from sim.searches.batching import in_next_batch, together


def part(run, name, num_batches):
    for number in range(num_batches):
        in_next_batch(run, [f"{name}{number}"])
    return name


def test_nested_parts_share_batches_that_run_in_the_callers_thread():
    batches = []

    def run(items):
        assert threading.current_thread() is threading.main_thread()
        batches.append(items)

    nested = partial(together, partial(part, run, "b", 1), partial(part, run, "c", 3))
    assert together(partial(part, run, "a", 2), nested) == ("a", ("b", "c"))
    assert batches == [["a0", "b0", "c0"], ["a1", "c1"], ["c2"]]


@pytest.mark.parametrize("in_batch", [False, True])
def test_an_interrupt_in_a_part_or_a_batch_leaves_no_thread(in_batch):
    batches, before = [], set(threading.enumerate())

    def run(items):
        batches.append(items)
        if in_batch:
            raise KeyboardInterrupt

    def failing():
        part(run, "b", 1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        together(partial(together, partial(part, run, "a", 5)), failing)
    assert batches == [["a0", "b0"]]
    assert set(threading.enumerate()) <= before
