"""Rule E8 of `sim.engine.base` on both engines: by hand, and against sequences that accept drafts at random."""

import numpy as np
import pytest

from libra.core.errors import UserError
from sim.engine.base import CostTable


def drafting(accepted, *, per_context=0, size=9, **more):
    """A decode step takes 100 ticks, and a step with prefill 50 + 2 for each prefilled or drafted token."""
    return CostTable([100] * size, [per_context] * size, 0, 50, 2, 0, 1, accepted=accepted, **more)


def test_the_carry_gives_whole_tokens_and_counts_in_the_context(bench):
    engine = bench.engine(drafting([0] + [150] * 8, per_context=100))
    request = bench.submit(0, 1, prompt=5, output=8)
    bench.run()
    # Steps give 2, 3 and 2 tokens, at contexts of 6, 8.5 and 11.
    assert request.end_t == 60 + 700 + 950 + 1200
    assert (engine.counters.num_steps, engine.counters.output_tokens, request.num_emitted) == (4, 8, 8)


def test_the_draft_length_follows_the_batch(bench):
    bench.engine(drafting([0, 300] + [0] * 7))
    short, long = (bench.submit(0, number, prompt=4, output=count) for number, count in ((1, 4), (2, 12)))
    bench.run()
    assert (short.end_t, long.end_t) == (66 + 3 * 100, 66 + 3 * 100 + 2 * 100)


def test_a_step_with_prefill_verifies_drafts_too(bench):
    bench.engine(drafting([0] + [100] * 8, drafted=[0] + [3] * 8, drafting=[0] + [7] * 8))
    first = bench.submit(0, 1, prompt=5, output=5)
    second = bench.submit(100, 2, prompt=10, output=1)
    bench.run()
    assert first.end_t == second.end_t == 60 + 100 + (50 + 2 * (10 + 3) + 7)


def test_drafts_are_lost_where_blocks_lack_and_preempt_nobody(bench):
    engine = bench.engine(drafting([0] + [800] * 8), num_blocks=4)
    short, long = (bench.submit(0, number, prompt=4, output=count) for number, count in ((1, 5), (2, 7)))
    bench.run()
    assert (short.end_t, long.end_t, engine.counters.num_preemptions) == (166, 166, 0)
    other = bench.engine(drafting([0] + [800] * 8), num_blocks=4)
    for number in (3, 4):
        bench.submit(bench.clock.now, number, prompt=4, output=7, engine=1)
    bench.at(bench.clock.now + 66 + 99, lambda: seen.append(other.counters.num_preemptions))
    bench.at(bench.clock.now + 66 + 101, lambda: seen.append(other.counters.output_tokens))
    seen = []
    bench.run()
    assert seen == [0, 2 * 5]  # each has filled its two blocks; the next step then preempts by rule E4


def test_a_context_cost_that_the_carry_cannot_divide_is_refused():
    with pytest.raises(UserError, match="per_context must be a multiple of 100"):
        drafting([0] + [50] * 8, per_context=30)


def test_the_mean_rate_gives_the_time_of_sequences_that_accept_at_random(bench):
    """The oracle draws for each sequence and step, and its step time depends on the batch."""
    rng = np.random.default_rng(0)
    lengths = rng.lognormal(6, 0.7, 32).astype(int) + 2
    chances = [0.55, 0.2, 0.1, 0.05, 0.1]  # of accepting 0 to 4 tokens: 0.95 in the mean
    times = []
    for _ in range(20):
        left, ticks = lengths - 1, 0
        while len(left):
            ticks += 100 + 10 * len(left)
            left = left - 1 - rng.choice(5, len(left), p=chances)
            left = left[left > 0]
        times.append(ticks)
    cost = CostTable([100 + 10 * b for b in range(33)], [0] * 33, 0, 0, 0, 0, 1, accepted=[0] + [95] * 32)
    bench.engine(cost, max_num_seqs=32, num_blocks=20_000)
    requests = [bench.submit(0, number, prompt=1, output=int(count)) for number, count in enumerate(lengths)]
    bench.run()
    assert max(request.end_t for request in requests) == pytest.approx(np.mean(times), rel=0.01)
