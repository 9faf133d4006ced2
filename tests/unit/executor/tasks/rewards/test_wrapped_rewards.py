"""A reward is called in its own form, whatever wraps it."""

import asyncio
import functools
import sys
import types

import pytest

import executor
from executor._calls import train as _train
from executor.tasks._rewards.reward_function import RewardFunction
from executor.tasks.environments.base import Task
from executor.tasks.environments.registry import find_environment
from libra.config.document import load_document

TASK = Task(0, "Say it.", meta={"answer": "it", "row": {"prompt": "Say it.", "level": 2}})


def of_group(completions, level, **kwargs):
    return [len(each) * factor for each, factor in zip(completions, level, strict=True)]


def only_completions(completions):
    return [2 * len(each) for each in completions]


def reads_group(**kwargs):
    return [2 * len(each) for each in kwargs["completions"]]


def of_response(response, row):
    return len(response) * row["level"]


def reads_response(**kwargs):
    return 2 * len(kwargs["response"])


async def awaited(completions, **kwargs):
    return only_completions(completions)


def decorated(function):
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


def with_wraps(function):
    return functools.wraps(function)(decorated(function))


def in_coroutine(function):
    async def call(*args, **kwargs):
        value = function(*args, **kwargs)
        return await value if asyncio.iscoroutine(value) else value

    return call


class Counted:
    def __init__(self, function):
        self.functions, self.count = [function], 0

    def __call__(self, *args, **kwargs):
        self.count += 1
        return self.functions[0](*args, **kwargs)


def apply(function, *args, **kwargs):
    return function(*args, **kwargs)


WRAPPERS = {
    "decorator": decorated,
    "wraps": with_wraps,
    "async": in_coroutine,
    "object": Counted,
    "method": lambda function: Counted(function).__call__,
    "partial": lambda function: functools.partial(apply, function),
    "stacked": lambda function: with_wraps(Counted(functools.partial(decorated(function)))),
}


def reward_of(function, monkeypatch):
    module = types.ModuleType("in_memory")
    module.score = function
    monkeypatch.setitem(sys.modules, "in_memory", module)
    return asyncio.run(RewardFunction("in_memory:score", {}, timeout_s=60, max_concurrent=1)(TASK, "abc"))


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    "function", [of_group, only_completions, reads_group, of_response, reads_response, awaited]
)
def test_a_wrapper_has_the_form_of_what_it_wraps(wrapper, function, monkeypatch):
    assert reward_of(WRAPPERS[wrapper](function), monkeypatch) == 6


def test_a_wrapper_that_changes_the_form_keeps_its_own(monkeypatch):
    @functools.wraps(reads_response)
    def by_keys(**kwargs):
        return reads_response(**kwargs)

    @functools.wraps(of_response)
    def for_trl(completions, **kwargs):
        return [of_response(each, {"level": 2}) for each in completions]

    def for_libra(**kwargs):
        return only_completions([kwargs["response"]])[0]

    def by_attributes(**kwargs):
        given = types.SimpleNamespace(**kwargs)
        return of_response(given.response, given.row) * (given.answer == "it")

    assert [reward_of(each, monkeypatch) for each in (by_keys, for_trl, for_libra, by_attributes)] == [6] * 4


@pytest.mark.slow
def test_reward_funcs_are_trls_in_their_own_processes_even_if_nothing_shows_it(tmp_path, monkeypatch):
    monkeypatch.setattr(_train, "_run", lambda *_: None)

    def opaque(*args, **kwargs):
        return [len(kwargs["complet" + "ions"[:: len(args) + 1]][0])]

    rewards = [opaque, decorated(only_completions)]
    run = executor.train("a/b", train_dataset=["Say it."], reward_funcs=rewards, out=tmp_path / "run")
    document = load_document(run.job)
    environment = find_environment(document.tree["workload"]["environment"], document).make()

    async def score():
        try:
            return await environment.reset(environment.tasks[0], None).step("abc", [7]).final_reward()
        finally:
            await environment.close()

    assert asyncio.run(score()).parts == {"opaque": 3, "call": 6}
