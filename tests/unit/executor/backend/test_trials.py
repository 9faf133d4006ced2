"""Live evidence tells a flaky service and an outage from an answer's own failure."""

import contextlib
import itertools

import pytest

from executor.backend.evidence import Caller, error_key, tick
from executor.backend.outages import Outages
from executor.backend.trials import Trial, Trials
from executor.tasks.outcomes import REWARD, UNDECIDED, Failure
from tests.support import desk, scripted
from tests.support.virtual_time import VirtualLoop, use_virtual_time


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    use_virtual_time(monkeypatch)


def train(folder, verb_of, *sets, steps=6, **settings):
    """Train on answers whose verb follows from their number. Return the run, and each trained text's reward."""
    numbers = itertools.count()

    def script(prompt, turn):
        return "." if turn else f"{verb_of(number := next(numbers))} {number}"

    sizes = f"total_steps={steps}", "batch_size=16", "n_samples=4", "max_concurrent_rollouts=16"
    task = {"kind": f"{desk.__name__}:Desk", **settings}
    run = scripted.train(folder, task, script, *sizes, *scripted.RARE_POLLS, *sets)
    samples = [each for batch in run.trainer.batches.values() for each in batch.samples]
    texts = [bytes(int(t) for t in each.tokens if t < 256).decode().partition("?")[2] for each in samples]
    return run, {text: each.reward for text, each in zip(texts, samples, strict=True)}


def right_or_wrong(number):
    return "wrong" if number % 2 else "right"


def assert_whole_and_true(run, rewards, steps=6):
    assert (run.outcome.error, len(run.steps)) == (None, steps)
    assert rewards == {text: float(not text.startswith(("wrong", "garble"))) for text in rewards}


@pytest.mark.parametrize("rate", [0.01, 0.25, 0.5])
def test_a_flaky_judge_costs_no_reward_and_counts_as_no_failure(tmp_path, rate):
    sets = ["policies.recovery.max_failure_rate=0"]
    assert_whole_and_true(*train(tmp_path, right_or_wrong, *sets, judge_failure_rate=rate))


def test_an_answer_that_breaks_a_flaky_judge_is_still_scored(tmp_path):
    run, rewards = train(tmp_path, lambda n: right_or_wrong(n) if n % 7 else "garble", judge_failure_rate=0.3)
    assert_whole_and_true(run, rewards)
    assert sum(text.startswith("garble") for text in rewards) >= 10


@pytest.mark.parametrize("first", [0, 15, 29])
def test_a_healthy_judge_gets_few_calls_and_never_an_answer_that_it_has_scored(tmp_path, first):
    run, rewards = train(
        tmp_path, lambda n: "garble" if n % 50 == first else right_or_wrong(n), steps=20, is_repeatable=False
    )
    assert_whole_and_true(run, rewards, steps=20)
    judged = run.plan.environment.judged
    assert {count for answer, count in judged.items() if "garble" not in answer} == {1}
    assert judged.total() <= 1.2 * len(rewards)
    assert sum(text.startswith("garble") for text in rewards) >= sum("garble" in each for each in judged) - 2


@pytest.mark.parametrize("only_right", [False, True], ids=["all answers", "only right answers"])
@pytest.mark.parametrize("first_s", [1.55, 1.75, 1.85, 1.9])
def test_a_judges_outage_is_not_scored_wherever_in_a_batch_it_begins(tmp_path, first_s, only_right):
    outage = {"down": "judge", "down_s": [first_s, first_s + 100], "status": 401}
    assert_whole_and_true(*train(tmp_path, right_or_wrong, **outage, judges_only_right=only_right))


def file_or_guess(number):
    return "file" if number % 2 else right_or_wrong(number // 2)


@pytest.mark.parametrize("status", [401, 500, 503])
@pytest.mark.parametrize(("last_s", "ends"), [(150, False), (1e6, True)], ids=["passing", "lasting"])
def test_a_tools_outage_is_not_trained_on(tmp_path, status, last_s, ends):
    run, rewards = train(tmp_path, file_or_guess, down="tool", down_s=[2, last_s], status=status)
    assert not [text for text in rewards if "service is broken" in text]
    assert ("have been failing for 180 s" in str(run.outcome.error), len(run.steps) < 6) == (ends, ends)
    assert set(run.plan.environment.filed.values()) == {1}


def test_a_tools_error_is_shown_and_trained_on_and_its_call_is_never_repeated(tmp_path):
    run, rewards = train(tmp_path, lambda n: "file" if n % 8 else "spill", judge_failure_rate=0.3)
    assert_whole_and_true(run, rewards)
    assert sum("the reply was lost" in text for text in rewards) >= 10
    assert {count for answer, count in run.plan.environment.filed.items() if "spill" in answer} == {1}


def test_an_outage_that_begins_during_the_retries_ends_them():
    caller, calls = Caller("", "", 0, 0, tick()), itertools.count()
    own, outage = Failure("unreadable", "own", REWARD), Failure("500", "busy", REWARD)

    async def retry():
        assert next(calls) < 50
        return outage

    async def examine():
        trials = Trials(Outages(180))
        trial = Trial(trials, caller, own, tick())
        trials.service(caller, REWARD).note_working(tick(), transient_errors={error_key(outage)})
        return await trial.run(retry, lambda: True, may_defer=False)

    with contextlib.closing(VirtualLoop()) as loop:
        assert loop.run_until_complete(examine()).kind == UNDECIDED
