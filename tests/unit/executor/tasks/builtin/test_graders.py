"""A grader that cannot run gives no reward, and an agent cannot escape its 0 by breaking the grader."""

import asyncio

import pytest

from executor.tasks.builtin.code_agent import CodeAgent
from executor.tasks.environments.failures import ending_in
from libra.config.tasks.coding import CodeAgentConfig
from tests.support.scripted import RARE_POLLS, in_turns, repair_task, train

RIGHT, WRONG = "sed -i s/1/2/ m.py", "sed -i s/1/3/ m.py"
HANGS = "echo 'import time; time.sleep(99)' >> m.py"


def repair(folder, shell, *sets, **task):
    script = in_turns(f"<shell>{shell}</shell>", "<test></test>", "<submit></submit>")
    return train(folder, repair_task(folder, **task), script, *RARE_POLLS, *sets)


@pytest.mark.parametrize(
    ("shell", "task", "reward", "ending"),
    [
        (RIGHT, {}, 1, "answer"),
        (WRONG, {}, 0, "answer"),
        ("echo '(' >> m.py", {}, 0, "broke_grader"),
        ("echo 'import os; os._exit(0)' > m.py", {}, 0, "broke_grader"),
        ("cd .. && rm -r repo && chmod 0 .", {}, 0, "broke_grader"),
        (HANGS, {"tests_time_limit_s": 5}, 0, "grader_timeout"),
        (WRONG, {"imports": "from m import added"}, 0, "answer"),
    ],
)
def test_an_episode_keeps_what_its_own_changes_earn(tmp_path, shell, task, reward, ending):
    (row,) = repair(tmp_path, shell, **task).steps
    assert (row["reward_mean"], row["endings"], row["dropped"]) == (reward, {ending: 2}, {})


@pytest.mark.parametrize(
    ("task", "cause"),
    [
        ({"command": ".venv/bin/python -m pytest -rA"}, ".venv/bin/python: not found"),
        ({"command": "python3 -m no_runner", "stop_reward": 1}, "No module named no_runner"),
        ({"imports": "import m, no_package"}, "ModuleNotFoundError: No module named 'no_package'"),
    ],
)
def test_tests_that_cannot_start_stop_the_run_with_their_cause(tmp_path, task, cause):
    run = repair(tmp_path, RIGHT, "executor.outage_limit_s=0", **task)
    assert "failing for 0 s, the last with: the hidden tests report none" in str(run.outcome.error)
    assert cause in str(run.outcome.error)
    assert not run.trainer.batches


@pytest.mark.parametrize(
    ("code", "ending"),
    [
        ("pass", ""),
        ("while True: pass", "grader_timeout"),
        ("import os; os.kill(os.getppid(), 9)", "broke_grader"),
    ],
)
def test_a_program_keeps_its_zero(code, ending):
    limit_s = 0.2 if ending == "grader_timeout" else 10
    agent = CodeAgent(CodeAgentConfig(max_turns=1, case_time_limit_s=limit_s))
    end = agent.reset(agent.tasks[0], None).step(f"<submit>{code}</submit>", ())
    reward = asyncio.run(end.final_reward())
    assert (reward, ending_in(reward)) == (0, ending)
