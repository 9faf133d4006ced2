"""Rule E5, when an arrival becomes visible to the scheduler: numbers added up by hand, on both engines.

Costs (conftest): a decode step lasts 100 + context tokens, a step with prefill 50 + decoding context + 2 per
prefilled token. A request of 5 prompt tokens decodes from tick `start` + 60 on, in steps of 106, 107, ...
"""

from typing import Any

import pytest

from libra.core.ids import FailureKind
from sim.engine.base import CostTable
from sim.engine.spec import QueueOrder


def late(admission: int, lag: bool, max_num_seqs: int = 8) -> CostTable:
    """The plain cost of conftest, with arrivals seen late."""
    return CostTable([100] * (max_num_seqs + 1), [1] * (max_num_seqs + 1), 0, 50, 2, 0, 1, admission, lag)


def test_at_rest_it_starts_after_the_admission_delay(bench: Any) -> None:
    engine = bench.engine(late(7, lag=True))
    request = bench.submit(1000, 1, prompt=5, output=2)
    bench.run()
    assert (request.submitted_t, request.started_t, request.first_token_t) == (1000, 1007, 1067)
    assert engine.counters.idle_t == 1007


@pytest.mark.parametrize(
    ("submitted", "started"),
    [
        (159, 166),  # visible at 166, the boundary itself
        (160, 273),  # visible at 167: one boundary later
    ],
)
def test_without_lag_the_first_boundary_at_which_it_is_visible(
    bench: Any, submitted: int, started: int
) -> None:
    bench.engine(late(7, lag=False))
    bench.submit(-7 + 7, 1, prompt=5, output=9)  # starts at 7, decodes from 67, then boundaries 173, 280
    second = bench.submit(submitted + 7, 2, prompt=5, output=1)
    bench.run()
    assert second.started_t == started + 7


@pytest.mark.parametrize(
    ("submitted", "started"),
    [
        (60, 166),  # visible when the step from 60 to 166 starts
        (61, 273),  # that step had been scheduled: the one after it has been decided on, too
        (166, 273),
        (167, 381),
    ],
)
def test_with_lag_the_step_in_flight_and_the_next_are_decided(
    bench: Any, submitted: int, started: int
) -> None:
    bench.engine(late(0, lag=True))
    bench.submit(0, 1, prompt=5, output=9)
    second = bench.submit(submitted, 2, prompt=5, output=1)
    bench.run()
    assert second.started_t == started


def test_with_lag_an_engine_that_runs_dry_starts_at_once(bench: Any) -> None:
    bench.engine(late(0, lag=True))
    bench.submit(0, 1, prompt=5, output=2)  # ends at 166
    second = bench.submit(100, 2, prompt=5, output=1)
    bench.run()
    assert second.started_t == 166


def test_a_later_arrival_never_overtakes_but_by_its_priority(bench: Any) -> None:
    bench.engine(late(30, lag=True), max_num_seqs=1, queue_order=QueueOrder.PRIORITY)
    bench.submit(0, 1, prompt=5, output=2)
    low, high = (
        bench.submit(5, 2, prompt=5, output=1, priority=9),
        bench.submit(9, 3, prompt=5, output=1, priority=1),
    )
    bench.run()
    assert high.started_t < low.started_t


def test_an_unseen_request_can_be_aborted_and_is_counted_as_waiting(bench: Any) -> None:
    engine = bench.engine(late(50, lag=False))
    request = bench.submit(10, 1, prompt=5, output=1)
    seen: list[int] = []
    bench.at(20, lambda: (seen.append(engine.num_waiting), engine.abort(request)))
    bench.at(30, lambda: seen.append(engine.num_waiting))
    bench.run()
    assert bench.ended == [(20, 1, FailureKind.ABORTED)]
    assert seen == [1, 0]
    assert engine.counters.num_steps == 0


def test_drain_and_stop_count_the_unseen(bench: Any) -> None:
    engine = bench.engine(late(50, lag=False))
    drained: list[int] = []
    bench.submit(10, 1, prompt=5, output=1)
    bench.at(20, lambda: engine.drain(lambda: drained.append(bench.clock.now)))
    bench.submit(200, 2, prompt=5, output=1)
    bench.at(210, lambda: engine.stop(FailureKind.REPLICA_LOST))
    bench.run()
    assert drained == [120]
    assert bench.ended == [(120, 1, None), (210, 2, FailureKind.REPLICA_LOST)]


def launching(blocking: bool, admission_token: int = 0) -> CostTable:
    """The plain cost with lag, whose host takes 300 ticks to launch a step with prefill."""
    return CostTable(
        [100] * 9, [1] * 9, 0, 50, 2, 0, 300, lag=True, admission_token=admission_token, blocking=blocking
    )


def test_the_front_end_takes_time_for_cached_tokens_too(bench: Any) -> None:
    bench.engine(launching(blocking=False, admission_token=3))
    cold = bench.submit(0, 1, prompt=9, output=1, path=((7, 0),))
    warm = bench.submit(1000, 2, prompt=10, output=1, path=((7, 0),))
    bench.run()
    assert warm.cached_tokens > 0
    assert (cold.started_t, warm.started_t) == (27, 1030)


@pytest.mark.parametrize(
    ("blocking", "submitted", "started", "first_token"),
    [
        (True, 299, 300, 600),  # seen when the first launch ends; its own launch holds the first token back
        (True, 301, 513, 300),  # a decode step follows the first prefill
        (False, 299, 406, 300),
    ],
)
def test_a_blocking_launch_delays_the_token_before_it_and_the_scheduling_after_it(
    bench: Any, blocking: bool, submitted: int, started: int, first_token: int
) -> None:
    bench.engine(launching(blocking))
    first = bench.submit(0, 1, prompt=5, output=9)
    second = bench.submit(submitted, 2, prompt=5, output=1)
    bench.run()
    assert (second.started_t, first.first_token_t) == (started, first_token)


@pytest.mark.parametrize(
    ("submitted", "started", "duration"),
    [
        (100, 310, 300 + 10),  # during the launch from 10 to 310
        (320, 523, 300 - 107),  # during a decode step; the next one, of 107 ticks, is the head start
    ],
)
def test_a_prompt_takes_the_hosts_time_only_during_a_launch(
    bench: Any, submitted: int, started: int, duration: int
) -> None:
    bench.engine(launching(blocking=True, admission_token=2))
    bench.submit(0, 1, prompt=5, output=9)
    second = bench.submit(submitted, 2, prompt=5, output=1)
    bench.run()
    assert (second.started_t, second.end_t) == (started, started + duration)


def test_a_stop_during_a_launch_leaves_no_token_after_the_end(bench: Any) -> None:
    engine = bench.engine(launching(blocking=True))
    first = bench.submit(0, 1, prompt=5, output=9)
    bench.submit(100, 2, prompt=5, output=1)
    bench.at(400, lambda: engine.stop(FailureKind.ABORTED))
    bench.run()
    assert first.first_token_t == first.end_t == 400


@pytest.mark.parametrize(
    ("lag", "resubmission", "duration"),
    [
        (False, 20, 60 + 2 * 20),
        (True, 20, 60),  # The GPU's 60 ticks hide the host's 1 + 40.
        (True, 50, 1 + 2 * 50),
    ],
)
def test_resubmissions_are_hashed_and_take_the_hosts_time_once(
    bench: Any, lag: bool, resubmission: int, duration: int
) -> None:
    bench.engine(
        CostTable(
            [100] * 9, [1] * 9, 0, 40, 2, 0, 1, lag=lag, resubmission=resubmission, resubmission_token=3
        )
    )
    again = [bench.submit(0, number, prompt=5, output=1) for number in (1, 2)]
    for request in again:
        request.is_resubmission = True
    new = bench.submit(1000, 3, prompt=5, output=1)
    bench.run()
    assert [(request.started_t, request.end_t) for request in again] == [(15, 15 + duration)] * 2
    assert (new.started_t, new.end_t) == (1000, 1050)
