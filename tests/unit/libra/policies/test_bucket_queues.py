"""The queues of a bucket: order, ageing, and entries of trajectories that are gone."""

from libra.policies.routing.cmlfq import BucketQueues


def everybody(trajectory: int) -> bool:
    return True


def served(queues: BucketQueues, now: float, bucket: int = 0, alive=everybody) -> list[tuple[int, int]]:
    """Everybody who waits, in order, as (trajectory, level)."""
    order = []
    while (found := queues.first(bucket, now, alive)) is not None:
        queues.pop(bucket, found[0])
        order.append((found[3], found[0]))
    return order


def waiting(*entries: tuple[int, float, int], levels: int = 3, ageing_s: float = 10.0) -> BucketQueues:
    """entries: level, since when, who."""
    queues = BucketQueues(2, levels, ageing_s)
    for level, now, trajectory in entries:
        queues.push(0, level, now, trajectory, everybody)
    return queues


def test_the_lower_level_goes_first_then_who_waits_longer():
    queues = waiting((1, 0, 7), (0, 1, 8), (2, 1, 9), (0, 2, 3))
    assert served(queues, 3.0) == [(8, 0), (3, 0), (7, 1), (9, 2)]
    assert len(queues) == 0


def test_who_waits_long_enough_rises_a_level_to_the_place_that_was_due():
    queues = waiting((1, 0, 7), (0, 9, 8), (0, 11, 9))
    assert served(queues, 12.0) == [(8, 0), (7, 0), (9, 0)]  # 7 has been in level 0 since 10 s


def test_a_clock_that_jumps_lifts_several_levels_at_once():
    queues = waiting((2, 0, 7), (1, 5, 8), (0, 14, 9), (0, 21, 6))
    assert served(queues, 1e9) == [(9, 0), (8, 0), (7, 0), (6, 0)]


def test_buckets_do_not_mix():
    queues = waiting((0, 0, 1))
    queues.push(1, 0, 0, 2, everybody)
    assert served(queues, 0, 1) == [(2, 0)]
    assert (queues.waiting_in(0), queues.waiting_in(1), len(queues)) == (1, 0, 1)


def test_who_has_vanished_is_passed_over():
    queues = waiting((0, 0, 1), (0, 0, 2), (1, 0, 3))
    assert served(queues, 0, alive=lambda t: t != 1) == [(2, 0), (3, 1)]
    assert len(queues) == 0


def test_who_has_vanished_takes_no_memory_for_ever():
    """Nobody is ever served, and each trajectory is dropped soon after it came."""
    queues = BucketQueues(1, 2, 10.0)
    for trajectory in range(10_000):
        queues.push(0, trajectory % 2, float(trajectory), trajectory, lambda t, now=trajectory: t > now - 20)
        assert len(queues) <= 257
    assert [t for t, _ in served(queues, 1e4, alive=lambda t: t > 9_995)] == [9_996, 9_998, 9_997, 9_999]
