"""What is looked at before a run: engines of others, room for the prompts; and the tolerance of verification."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from executor.runtime.attempt import probe_tolerance
from executor.startup.checks.preflight import check_inputs, check_prompts, knock, look_at_environment
from libra.core.errors import UserError
from tests.support.fake_run import plan_of, plan_with, run_fake, tokens_of
from tests.support.fake_server import FakeConfig, FakeServer
from tests.support.scripted import search_task
from tests.support.talk import Talk, TalkConfig
from tests.unit.executor.tasks.flaky_environment import flaky


def test_engines_of_others_must_answer():
    async def body():
        async with FakeServer(FakeConfig()) as server:
            await knock([server.base_url, server.base_url + "/"])
            with socket.socket() as dead:
                dead.bind(("127.0.0.1", 0))  # bound, and nobody listens
                address = f"http://127.0.0.1:{dead.getsockname()[1]}"
                with pytest.raises(UserError) as refused:
                    await knock([server.base_url, address])
            (line,) = str(refused.value).splitlines()
            assert line.startswith(f"executor.engines.endpoints: {address}/health: ")
            assert line.endswith("; start this engine, or name another")
            server.faults.failing.add("/health")
            with pytest.raises(UserError, match=f"endpoints: {server.base_url}/health: refused with status"):
                await knock([server.base_url])

    asyncio.run(body())


def test_an_engine_that_says_nothing_is_given_up(monkeypatch):
    monkeypatch.setattr("executor.startup.checks.preflight.HEALTH_TIMEOUT_S", 0.02)

    async def body():
        with (
            socket.create_server(("127.0.0.1", 0)) as silent,
            pytest.raises(UserError, match=r"/health: no answer within 0\.02 s; start this engine"),
        ):
            await knock([f"http://127.0.0.1:{silent.getsockname()[1]}"])

    asyncio.run(body())


def test_the_machine_is_refused_for_a_dead_engine(tmp_path, monkeypatch):
    monkeypatch.setattr("executor.startup.checks.preflight.load_tokens", lambda plan: None)
    with pytest.raises(UserError, match=r"endpoints: http://127\.0\.0\.1:1/health: "):
        check_inputs(plan_of(tmp_path))


def test_prompts_are_refused_only_if_none_fits(tmp_path, caplog):
    def check(limit: int) -> None:
        talk = "workload.environment={kind: 'tests.support.talk:Talk', num_tasks: 1002}"
        plan = plan_of(tmp_path, talk, f"heterogeneous_rollout.max_model_len={limit}")
        check_prompts(plan, None)  # without transformers nobody can know
        check_prompts(plan, tokens_of(tmp_path))

    check(len("prompt 1000:") + 1)
    assert not caplog.text
    check(len("prompt 1000:"))
    assert "2 of 1,002 tasks, which are skipped (the first is task 1000; 13 would fit all)" in caplog.text
    with pytest.raises(
        UserError, match=r"max_model_len: 9 leaves no room for an answer to any task of tests"
    ):
        check(len("prompt 0:"))


def test_a_task_that_never_starts_is_refused_and_one_that_fails_once_is_not(tmp_path):
    check_prompts(plan_of(tmp_path, flaky(where="reset")), tokens_of(tmp_path))
    with pytest.raises(
        UserError, match=r"task 1 does not start: KeyError.*\(1 of 4 tasks tried\); fix or remove"
    ):
        check_prompts(plan_of(tmp_path, flaky(where="reset", episodes=[], tasks=[1])), tokens_of(tmp_path))


def test_a_template_that_ignores_tools_is_refused(tmp_path):
    with pytest.raises(UserError, match=r"chat template ignores tools.*or set chat: false"):
        check_prompts(plan_with(tmp_path, search_task(tmp_path)), tokens_of(tmp_path))


def test_the_advised_context_gives_trls_prompts_their_whole_completion(tmp_path, caplog):
    def check(limit: int) -> None:
        talk = "workload.environment={kind: 'tests.support.talk:Talk', num_tasks: 12}"
        keys = ("executor.trainer.grpo.convention=trl", "executor.sampling.max_new_tokens=4")
        plan = plan_of(tmp_path, talk, *keys, f"heterogeneous_rollout.max_model_len={limit}")
        check_prompts(plan, tokens_of(tmp_path))

    enough = len("prompt 10:") + 4
    with pytest.raises(UserError, match=rf"raise it \({enough} would fit all\)"):
        check(len("prompt 0:"))
    check(len("prompt 10:"))  # Ten prompts get one token, and two are skipped.
    assert caplog.text.count(f" {enough} would fit all") == 2
    caplog.clear()
    check(enough)
    assert not caplog.text


def test_the_machine_is_refused_for_such_a_prompt(tmp_path, monkeypatch):
    async def well(endpoints, key):
        pass

    monkeypatch.setattr("executor.startup.checks.preflight.knock", well)
    monkeypatch.setattr(
        "executor.startup.checks.preflight.load_tokens", lambda plan: tokens_of(plan.model_path)
    )
    talk = "workload.environment={kind: 'tests.support.talk:Talk'}"
    check_inputs(plan_of(tmp_path, talk))
    with pytest.raises(UserError, match="max_model_len: 8 leaves no room"):
        check_inputs(plan_of(tmp_path, talk, "heterogeneous_rollout.max_model_len=8"))


@pytest.mark.parametrize(
    ("trainer", "engines", "tolerance"),
    [
        ("float32", "float32", 1e-3),
        ("float32", "bfloat16", 0.25),
        ("float32", "auto", 0.25),  # half precision, also for a model of float32
        ("bfloat16", "float32", 0.25),
    ],
)
def test_verification_takes_the_rounding_of_the_coarser_dtype(tmp_path, trainer, engines, tolerance):
    plan = plan_of(tmp_path, f"executor.trainer.dtype={trainer}", f"executor.engines.dtype={engines}")
    assert probe_tolerance(plan) == tolerance


def test_the_environment_is_made_once_from_the_plan_to_the_end(tmp_path, monkeypatch):
    made, make = [], Talk.__init__

    def counted(self, config: TalkConfig) -> None:
        made.append(self)
        make(self, config)

    monkeypatch.setattr(Talk, "__init__", counted)
    talk = "workload.environment={kind: 'tests.support.talk:Talk'}"

    def check(run) -> None:
        with ThreadPoolExecutor(1) as pool:  # The check starts an event loop of its own.
            pool.submit(check_prompts, run.plan, tokens_of(tmp_path)).result()

    run = run_fake(tmp_path, talk, on_driver=check)
    assert run.outcome.error is None
    assert made == [run.plan.environment]


class Needy(Talk):
    """Needs something that is not there."""

    def __init__(self, config: TalkConfig) -> None:
        super().__init__(config)
        self.closed = 0

    async def preflight(self):
        if self.config.broken:
            raise UserError("no server at all")
        return ["3 rows"]

    async def close(self):
        self.closed += 1


def test_an_environment_looks_for_what_it_needs_and_leaves_nothing():
    assert look_at_environment(Talk(TalkConfig())) == []
    well, ill = Needy(TalkConfig()), Needy(TalkConfig(broken=True))
    assert look_at_environment(well) == ["3 rows"]
    with pytest.raises(UserError, match="no server at all"):
        look_at_environment(ill)
    assert (well.closed, ill.closed) == (1, 1)
