"""Plans are searched for in a process of their own, which is gone however that ends."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from executor.backend import planner
from executor.backend.planner import RealPlanner, solve_apart
from libra.core.actions import SolvePlan
from libra.core.errors import UserError
from libra.core.events import ActionFailed, PlanReady
from libra.core.ids import ActionId, FailureKind
from tests.support import solvers

ASKED = SolvePlan((1,), (2,), (3,), (4,), (0.5,), (1, 1, 1, 2, 1, 1, 64), (4, 1), "why not")


def answer_of(solve, apart=solve_apart) -> tuple[list, list[BaseException]]:
    """Events, and what broke."""
    events, broken = [], []

    async def test() -> None:
        tasks = []
        clock = SimpleNamespace(now_s=asyncio.get_running_loop().time)
        port = RealPlanner(
            solve, clock, events.append, lambda work, name: tasks.append(asyncio.create_task(work)), apart
        )
        port.solve(ActionId(5), ASKED)
        broken.extend(filter(None, await asyncio.gather(*tasks, return_exceptions=True)))

    asyncio.run(test())
    return events, broken


def test_the_solver_runs_in_another_process_and_may_print():
    (ready,), broken = answer_of(solvers.stay)
    assert type(ready) is PlanReady
    assert (ready.closes, ready.train_layout, ready.rollout_tp) == (5, ASKED.train_layout, (4, 1))
    assert ready.step_s != os.getpid()
    assert ready.solve_s > 0
    assert broken == []


def test_a_solver_that_refuses_or_crashes_fails_the_search_and_not_the_run():
    (refused,), _ = answer_of(solvers.refuse)
    assert refused == ActionFailed(
        ActionId(5), FailureKind.REFUSED, "global_resource_planner.min_train_gpus: 9 of 8; use fewer"
    )
    (crashed,), broken = answer_of(solvers.fail)
    assert broken == []
    assert crashed.kind is FailureKind.ENGINE_ERROR
    assert "ZeroDivisionError: by nothing" in crashed.message


def test_without_a_solver_the_answer_is_no():
    assert answer_of(None) == ([ActionFailed(ActionId(5), FailureKind.REFUSED, "this run has no solver")], [])


def test_a_search_that_takes_too_long_is_given_up(monkeypatch):
    monkeypatch.setattr(planner, "SOLVE_LIMIT_S", 0.01)

    async def apart(solve, action):
        await asyncio.Event().wait()

    (late,), _ = answer_of(solvers.stay, apart)
    assert (late.kind, late.message) == (FailureKind.TIMEOUT, "no plan within 0.01 s")


def test_a_cancelled_search_leaves_no_process():
    async def test() -> None:
        started = []
        create = asyncio.create_subprocess_exec

        async def noting(*args, **options):
            started.append(await create(*args, **options))
            return started[0]

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(asyncio, "create_subprocess_exec", noting)
            search = asyncio.create_task(solve_apart(solvers.think_for_ever, ASKED))
            while not started:
                await asyncio.sleep(0.01)
            search.cancel()
            with pytest.raises(asyncio.CancelledError):
                await search
        assert started[0].returncode is not None
        with pytest.raises(ProcessLookupError):
            os.killpg(started[0].pid, 0)

    asyncio.run(test())


def test_a_cancelled_search_ends_although_the_solver_fills_its_pipe(tmp_path):
    async def test() -> None:
        ready = tmp_path / "ready"
        search = asyncio.create_task(solve_apart(solvers.print_when_stopped, ready))
        while not (ready.exists() or search.done()):
            await asyncio.sleep(0.01)
        search.cancel()
        await asyncio.wait([search], timeout=60)
        assert search.cancelled()

    asyncio.run(test())


def test_the_solver_s_own_words_come_through():
    with pytest.raises(UserError, match=r"^global_resource_planner"):
        asyncio.run(solve_apart(solvers.refuse, ASKED))
