"""How an agent's episode ends at each limit, and what the overlong rules make of it."""

import errno
import json
import sys
import urllib.error

import pytest

from executor.backend.source import fingerprint
from executor.tasks.agents.environment import Agent
from executor.tasks.environments.faults import INFRASTRUCTURE, REFUSED, STALLED, UNKNOWN, kind_of
from libra.config.tasks.agent import AgentConfig
from tests.support import outside_agents
from tests.unit.executor.tasks.agents.test_agents import plan_for, play, sequences, train

FOUR = ("n_samples=4", "batch_size=4", "max_concurrent_rollouts=4")


def rewards(run):
    return sorted(each.reward for each in run.trainer.batches[1].samples)


def test_rollouts_that_loop_until_the_context_overflows_are_trained_against(tmp_path):
    run = train(tmp_path, ["loop_if_odd"], "executor.overlong.penalty=0.5", "executor.limit_reward=-1", *FOUR)
    assert rewards(run) == [-1.5, -1.5, 1, 1]
    assert run.steps[0]["limits"] == {"context": 2}
    assert "trajectories scored for a limit or a failure in this attempt: 2 context" in run.said


def test_evaluation_counts_the_tasks_that_overflow(tmp_path):
    rows = [{"do": "loop_if_odd", "loops": n < 2, "id": n} for n in range(4)]
    (tmp_path / "held.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = train(tmp_path, ["once"], f"executor.evaluation.data_path={tmp_path}/held.jsonl")
    row = json.loads((run.root / "eval.jsonl").read_text().splitlines()[0])
    assert (row["reward_mean"], row["num_tasks"], row["num_at_limit"], row["num_failed"]) == (0.5, 4, 2, 0)


def test_a_command_that_exits_at_its_limit_of_calls_is_scored(tmp_path):
    command = f"{sys.executable} -S -P {outside_agents.__file__}"
    run = train(tmp_path, [{"do": "print", "calls": 3}], command=command, max_calls=2)
    assert (rewards(run), run.steps[0]["limits"]) == ([0] * 4, {"calls": 2})


def test_a_turn_that_is_cut_off_at_the_agents_own_limit_is_penalised(tmp_path):
    run = train(
        tmp_path, [{"do": "with_options", "options": {"max_tokens": 5}}], "executor.overlong.penalty=1"
    )
    assert rewards(run) == [0, 0]


def test_a_short_side_call_is_neither_penalised_nor_masks_the_conversation(tmp_path):
    run = train(tmp_path, ["add_a_title"], "executor.overlong={mask: true, penalty: 1}")
    assert sequences(run)[0].endswith("[Hi, you$]")
    assert rewards(run) == [1] * 4


def test_only_the_sequence_that_was_cut_off_is_masked(tmp_path):
    sets = ("executor.overlong.mask=true", "executor.sampling.max_new_tokens=12")
    run = train(tmp_path, ["think_then_ask"], *sets)
    assert sequences(run) == ["user: think\nassistant: <think>hm</t", "user: hello\nassistant: [Hi, you$]"]
    assert run.steps[0]["masked_fraction"] == 0.5


def test_parallel_calls_that_time_out_once_get_an_answer_each(tmp_path):
    run = train(tmp_path, ["retry_in_parallel"])
    assert [each.count("[Hi, you$]") for each in sequences(run)] == [1] * 4


class Refused(Exception):
    status_code = 400


def chained(outer, inner):
    outer.__cause__ = inner
    return outer


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (KeyError("x"), UNKNOWN),
        (chained(RuntimeError(), Refused()), REFUSED),
        (chained(ValueError(), ConnectionResetError()), INFRASTRUCTURE),
        (urllib.error.HTTPError("", 400, "", None, None), REFUSED),
        (urllib.error.HTTPError("", 503, "", None, None), INFRASTRUCTURE),
        (ExceptionGroup("", [type("MaxTurnsExceeded", (Exception,), {})()]), "turns"),
        (MemoryError(), UNKNOWN),
        (OSError(errno.ENOSPC, "full"), INFRASTRUCTURE),
        (TimeoutError(), STALLED),
    ],
)
def test_an_exception_is_judged_by_its_whole_chain(error, kind):
    assert kind_of(error) == kind


def tasks_of(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return Agent(AgentConfig(data_path=str(path), command="true")).tasks


def test_rows_that_look_like_sums_or_headers_are_tasks_and_key_order_does_not_matter(tmp_path):
    words = ["crane", "total", "word", "slate"]
    tasks = tasks_of(tmp_path / "words.jsonl", *({"word": each} for each in words))
    assert [task.meta["row"]["word"] for task in tasks] == words
    one, other = {"a": 1, "b": {"c": 2, "d": 3}}, {"b": {"d": 3, "c": 2}, "a": 1}
    assert fingerprint(tasks_of(tmp_path / "a.jsonl", one)) == fingerprint(
        tasks_of(tmp_path / "b.jsonl", other)
    )


def test_a_run_resumes_whose_fingerprint_was_made_in_key_order(tmp_path):
    run = train(tmp_path, ["once"])
    stored = json.loads((run.root / "run.json").read_text())
    released = fingerprint(run.plan.environment.tasks_in_key_order)
    assert released != stored["tasks"]
    (run.root / "run.json").write_text(json.dumps(stored | {"tasks": released}))
    resumed = play(tmp_path, plan_for(tmp_path, ["once"], "total_steps=2"))
    assert (resumed.outcome.error, len(resumed.steps)) == (None, 2)
