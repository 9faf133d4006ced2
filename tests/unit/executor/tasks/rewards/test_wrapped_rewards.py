"""A reward is called in its own form, whatever wraps it."""

import asyncio
import functools
import sys
import types

import pytest

import executor
from executor.tasks.builtin.dataset import Dataset
from executor.tasks.environments.base import Task
from executor.tasks.environments.registry import find_environment
from executor.tasks.rewards.reward_function import RewardFailed
from executor.tasks.rewards.weighted_rewards import WeightedRewards
from executor.tasks.rewards.worker import in_trls_form
from libra.config.document import load_document
from libra.config.tasks.parts import Part
from libra.config.tasks.questions import DatasetConfig
from libra.core.errors import UserError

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


def loaded(function, monkeypatch, **kwargs):
    module = types.ModuleType("in_memory")
    module.score = function
    monkeypatch.setitem(sys.modules, "in_memory", module)
    rewards = WeightedRewards([Part("in_memory:score", 1.0, kwargs)], 60, 1, None, True)
    return functools.partial(rewards, token_ids=())


def reward_of(function, monkeypatch):
    return asyncio.run(loaded(function, monkeypatch)(TASK, "abc"))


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


def test_the_parameters_of_another_function_do_not_decide_the_form(monkeypatch):
    def length(prompts):
        return len(prompts)

    def score(*args, **kwargs):
        return 2 * length(types.SimpleNamespace(**kwargs).response)

    assert reward_of(score, monkeypatch) == 6


def test_a_wrapper_passes_on_the_names_of_verls_graders(monkeypatch):
    assert (
        reward_of(decorated(lambda model_output, ground_truth: len(model_output + ground_truth)), monkeypatch)
        == 5
    )


def test_where_both_forms_fit_the_way_of_giving_decides_and_a_warning_says_so(monkeypatch, caplog):
    def either(**kwargs):
        return [1.0] * len(kwargs["completions"]) if "completions" in kwargs else 2.0

    assert reward_of(either, monkeypatch) == 2
    assert "both forms fit a trial, and it gets one response at a time" in caplog.text
    assert reward_of(in_trls_form(either), monkeypatch) == 1
    assert reward_of(in_trls_form(decorated(of_response)), monkeypatch) == 6


def test_a_function_that_fits_neither_form_is_refused_in_one_line(monkeypatch):
    with pytest.raises(
        UserError, match=r"one response \(TypeError.*'text'.*group \(.*functools\.wraps"
    ) as raised:
        reward_of(decorated(lambda text: 1.0), monkeypatch)
    assert "\n" not in str(raised.value)


def test_a_function_that_raises_on_made_up_text_keeps_its_form(monkeypatch):
    def index(completions):
        return [each.index("c") for each in completions]

    assert reward_of(decorated(index), monkeypatch) == 2
    assert reward_of(decorated(lambda response: response.index("c")), monkeypatch) == 2


def test_the_trial_is_made_once_and_a_later_row_may_have_other_columns(monkeypatch):
    counted = Counted(lambda completions, bonus=(0,): [bonus[0]] * len(completions))
    reward = loaded(counted, monkeypatch)
    other = Task(1, "More.", meta={"answer": "it", "row": {"bonus": 5, "unused": 1}})
    assert [asyncio.run(reward(task, "abc")) for task in (TASK, other)] == [0, 5]
    before = counted.count
    assert (asyncio.run(reward(other, "abc")), counted.count) == (5, before + 1)


def test_a_functions_own_wrong_call_and_a_wrong_setting_are_reported(monkeypatch):
    def score(**kwargs):
        if kwargs["response"] == "wrong":
            only_completions(answer=1)
        return len(kwargs.get("answer", ""))

    reward = loaded(score, monkeypatch)
    with pytest.raises(RewardFailed, match="unexpected keyword argument 'answer'"):
        asyncio.run(reward(TASK, "wrong"))
    assert asyncio.run(reward(TASK, "abc")) == 2
    with pytest.raises(UserError, match="unexpected keyword argument 'scale'"):
        asyncio.run(loaded(decorated(of_response), monkeypatch, scale=2)(TASK, "abc"))


def test_a_data_set_knows_the_form_before_its_first_episode(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"prompt": "Say it.", "level": 2}\n')
    (tmp_path / "wrapped.py").write_text(
        "inner = lambda completions, level: level\nscore = lambda *args, **kwargs: inner(*args, **kwargs)\n"
    )

    async def lines():
        config = DatasetConfig(
            data_path=str(tmp_path / "rows.jsonl"), reward_function=f"{tmp_path}/wrapped.py:score"
        )
        environment = Dataset(config)
        try:
            return await environment.preflight()
        finally:
            await environment.close()

    assert "completions go to score in one call" in asyncio.run(lines())[-1]


def test_reward_funcs_are_trls_in_their_own_processes_even_if_nothing_shows_it(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.api.train._run", lambda *_: None)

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
