"""Rule E7 of `sim.engine.base`, on both engines: what arriving blocks do to a cache. Blocks hold 4 tokens."""

from typing import Any

from libra.core.ids import FailureKind
from sim.engine.base import Request

GROUP, OWN, OTHER = -1, 1, 2
PATH = ((GROUP, 2), (OWN, 0))


def served(
    bench: Any, engine: int, number: int = 1, prompt: int = 20, output: int = 5, tick: int = 0
) -> None:
    """A turn of the trajectory to its end: 24 tokens with KV, so blocks 0 to 5."""
    bench.submit(tick, number, prompt, output, PATH, engine=engine)


def test_what_a_turn_left_can_be_looked_up_and_installed_elsewhere(bench: Any) -> None:
    source, target = bench.engine(), bench.engine()
    served(bench, 0)
    bench.at(5_000, lambda: target.install(PATH, 0, source.cached_blocks(PATH)))
    there = bench.submit(6_000, 2, 25, 1, PATH, engine=1)
    here = bench.submit(6_000, 3, 25, 1, PATH, engine=0)
    bench.run()
    assert source.cached_blocks(PATH) == target.cached_blocks(PATH) == 6
    assert there.cached_tokens == here.cached_tokens == 24
    assert target.counters.prefill_tokens == 1
    assert there.end_t == here.end_t


def test_a_look_changes_nothing(bench: Any) -> None:
    engine = bench.engine(num_blocks=8)
    served(bench, 0)
    bench.submit(5_000, 2, 4, 1, ((OTHER, 0),))
    bench.at(5_500, lambda: engine.cached_blocks(PATH))  # would a hit, the other's block were the next victim
    bench.submit(6_000, 3, 12, 1)  # three blocks, one is free
    bench.run()
    assert engine.cached_blocks(PATH) == 4
    assert engine.cached_blocks(((OTHER, 0),)) == 1


def test_arriving_blocks_were_used_just_now(bench: Any) -> None:
    engine = bench.engine(num_blocks=8)
    served(bench, 0)
    bench.at(5_000, lambda: engine.install(((OTHER, 0),), 0, 3))  # two are free: the sixth of the others goes
    bench.run()
    assert (engine.cached_blocks(PATH), engine.cached_blocks(((OTHER, 0),))) == (5, 3)
    bench.at(7_000, lambda: engine.install(((3, 0),), 0, 6))
    bench.run()
    assert (engine.cached_blocks(PATH), engine.cached_blocks(((OTHER, 0),))) == (0, 2)


def test_as_many_as_fit_beside_what_runs(bench: Any) -> None:
    engine = bench.engine(num_blocks=8)
    running = bench.submit(0, 1, 20, 12)  # 31 tokens with KV: eight blocks at its end
    bench.at(150, lambda: engine.install(PATH, 0, 6))
    bench.at(160, lambda: bench.ended.append((engine.cached_blocks(PATH), engine.used_blocks(), None)))
    bench.run()
    assert bench.ended[0] == (2, 6, None)
    assert running.num_preemptions == 0
    assert engine.cached_blocks(PATH) == 0


def test_no_block_comes_after_one_that_is_missing(bench: Any) -> None:
    engine = bench.engine()
    bench.at(0, lambda: engine.install(PATH, 3, 6))
    bench.run()
    assert engine.cached_blocks(PATH) == 0


def test_the_prompt_of_the_group_may_be_there_already(bench: Any) -> None:
    engine = bench.engine(num_blocks=10)
    bench.submit(0, 1, 9, 1, ((GROUP, 2), (OTHER, 0)))
    bench.at(1_000, lambda: engine.install(PATH, 2, 6))
    bench.run()
    assert engine.cached_blocks(PATH) == 6
    assert engine.cached_blocks(((GROUP, 2), (OTHER, 0))) == 2


def test_nothing_is_added_to_a_chain_that_a_running_request_adds_to(bench: Any) -> None:
    engine = bench.engine(max_num_batched_tokens=8)
    bench.submit(0, 1, 40, 5, PATH)  # five chunks
    bench.at(80, lambda: engine.install(PATH, 0, 9))
    bench.run()
    assert engine.counters.prefill_tokens == 40
    assert engine.cached_blocks(PATH) == 11


def test_a_request_that_takes_no_block_of_a_chain_leaves_it_to_others(bench: Any) -> None:
    engine = bench.engine(max_num_batched_tokens=8)
    bench.submit(0, 1, 40, 5, ((GROUP, 2), (OWN, 0), (OTHER, 0)))  # five chunks
    bench.at(80, lambda: engine.install(PATH, 2, 6))
    bench.run()
    assert engine.cached_blocks(PATH) == 6


def test_another_continuation_is_forgotten(bench: Any) -> None:
    engine = bench.engine()
    bench.submit(0, 1, 25, 1, ((OWN, 0),))  # the same chain after nothing
    bench.at(5_000, lambda: engine.install(PATH, 0, 5))
    bench.run()
    assert (engine.cached_blocks(PATH), engine.cached_blocks(((OWN, 0),))) == (5, 3)


def test_a_load_forgets_what_has_arrived_before_it_ends(bench: Any) -> None:
    engine = bench.engine()
    bench.at(0, lambda: engine.load_weights(1, 100, lambda start: None))
    bench.at(50, lambda: engine.install(PATH, 0, 6))
    bench.run()
    assert engine.cached_blocks(PATH) == 0


def test_without_prefix_caching_and_after_a_stop_there_is_nothing(bench: Any) -> None:
    off, stopped = bench.engine(enable_prefix_caching=False), bench.engine()
    served(bench, 0)
    served(bench, 1, number=2)
    bench.at(5_000, lambda: stopped.stop(FailureKind.ABORTED))
    bench.at(6_000, lambda: [each.install(PATH, 0, 6) for each in (off, stopped)])
    bench.run()
    assert [off.cached_blocks(PATH), stopped.cached_blocks(PATH)] == [0, 0]


def test_from_within_a_callback_of_the_step_that_ends(bench: Any) -> None:
    source, target = bench.engine(), bench.engine()
    running = bench.submit(0, 9, 20, 30, ((OTHER, 0),))
    served(bench, 0)
    seen: list[int] = []
    bench.then[1] = lambda: seen.extend(
        [source.cached_blocks(PATH), source.cached_blocks(((OTHER, 0),)), running.num_emitted]
    )
    bench.run()
    assert seen[0] == 6
    assert seen[1] == (20 + 4) // 4  # KV exists for all its tokens but the newest
    assert isinstance(running, Request)
    assert target.cached_blocks(PATH) == 0
