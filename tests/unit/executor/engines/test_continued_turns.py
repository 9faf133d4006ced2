"""Turns that go on after a cut: split stop strings, and sampling that cannot be continued."""

import json
from dataclasses import replace

import numpy as np
import pytest

from executor.engines.http import wire
from executor.engines.http.wire import GenerateRequest, GenerateResult, VersionSpan, inexact_settings_of
from libra.core import actions as act
from libra.core import events as ev
from libra.core.ids import FailureKind
from tests.support.fake_run import plan_with, run_fake
from tests.support.fake_server import FakeConfig
from tests.unit.executor.engines.test_engines_port import expected, generating, with_rollout


def submit(backend, max_tokens):
    number = backend.rollout.number()
    backend.rollout.engines.submit(number, act.SubmitTurn(0, 0, 0, 100, 0, "", max_tokens))
    return number


def test_a_turn_ends_at_a_stop_string_that_a_chunk_has_split(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"prompt": "task", "answer": "1"}\n')
    (tmp_path / "reward.py").write_text("def score(response, answer):\n    return 1\n")
    data = {"kind": "dataset", "data_path": "rows.jsonl", "reward_function": "reward.py:score"}

    def answers(out, chunk, stop):
        router = {"scheduler_type": "tests.support.acting:Chunks", "max_tokens": chunk}
        sets = (f"heterogeneous_rollout.scheduling={json.dumps(router)}", "total_steps=1")
        sampling = f"executor.sampling={json.dumps({'max_new_tokens': 24, 'stop': stop})}"
        run = run_fake(tmp_path, given=plan_with(tmp_path, data, *sets, sampling), out=out, limit_s=300)
        return {tuple(each.tokens[each.loss_mask].tolist()) for each in run.trainer.batches[1].samples}

    (free,) = answers("free", 0, [])
    start = next(n for n in range(3, 18) if all(32 < token < 127 for token in free[n : n + 3]))
    stop = [bytes(free[start : start + 3]).decode()]
    assert answers("chunked", start + 1, stop) == answers("whole", 0, stop) == {free[: start + 3]}


@pytest.mark.parametrize("is_lost", [False, True])
def test_an_engine_does_not_run_on_after_a_split_stop_string(tmp_path, is_lost):
    async def test(backend):
        store, server, said = backend.store, backend.launcher.server(0), expected([1] * 100, 300)
        prompt_of, stop = store.prompt_of, (store.engine_text(said[18:23]),)
        store.prompt_of = lambda key: replace(
            prompt_of(key), stop=stop, num_generated=store.generated.get(key, 0)
        )
        await backend.rollout.end_of(submit(backend, 20))
        if is_lost:
            server.faults.error_after_tokens = 11
            server.faults.failing.add("/inference/v1/abort_requests")
            failed = await backend.rollout.end_of(submit(backend, 0))
            assert (failed.kind, failed.output_tokens) == (FailureKind.ABORTED, 2)
            server.faults.error_after_tokens = None
            server.faults.failing.clear()
        server.engine.hold(31)  # Only an abort ends the request.
        finished = await backend.rollout.end_of(submit(backend, 0))
        assert (type(finished), finished.output_tokens) == (ev.TurnFinished, 1 if is_lost else 3)
        assert (store.contexts[0][100:], store.ended[0][2].finish_reason) == (said[:23], "stop")

    with_rollout(tmp_path, test, fake=FakeConfig(max_model_len=1000, stream_interval_tokens=10))


def test_a_turn_does_not_end_without_the_routed_experts_that_an_abort_has_lost(tmp_path):
    async def test(backend):
        store, said = backend.store, expected([1] * 100, 3)
        prompt = replace(store.prompt_of(0), num_generated=1, routed_experts_from=0)
        store.prompt_of = lambda key: replace(prompt, stop=(store.engine_text([1, *said]),))
        (submit_id,) = await generating(backend, 0)
        backend.rollout.abort(0, submit_id)
        failed = await backend.rollout.end_of(submit_id)
        assert (type(failed), failed.kind, failed.output_tokens) == (ev.TurnFailed, FailureKind.ABORTED, 2)

    with_rollout(tmp_path, test)


def test_tokens_after_the_end_go_with_all_that_belongs_to_them():
    spans, experts = (VersionSpan(1, 0, 1), VersionSpan(2, 1, 3), VersionSpan(3, 3, 4)), np.arange(9)
    result = GenerateResult((5, 6, 7, 8), (-1, -2, -3, -4), "length", spans, routed_experts=experts)
    kept = result.first_tokens(2, "stop")
    assert (kept.token_ids, kept.logprobs, kept.versions()) == ((5, 6), (-1, -2), [1, 2])
    assert (kept.finish_reason, kept.routed_experts.tolist()) == ("stop", list(range(7)))


def test_all_that_a_run_can_ask_of_an_engine_can_be_continued():
    request = GenerateRequest("a", [1], 4, 0.7, 0.9, 5, 1, (2,), (3,), True, stop=("x",), top_k=5)
    assert inexact_settings_of(request) == []


@pytest.mark.parametrize("cause", ["--logits-processors", "frequency_penalty"])
def test_a_turn_that_cannot_be_continued_stays_whole_with_one_warning(tmp_path, monkeypatch, cause):
    async def test(backend):
        (submit_id,) = await generating(backend, 0)
        backend.rollout.abort(0, submit_id)
        assert (await backend.rollout.end_of(submit_id)).output_tokens == 0
        backend.launcher.server(0).engine.hold(None)
        finished = await backend.rollout.end_of(submit(backend, 20))
        assert (type(finished), finished.prompt_tokens, finished.output_tokens) == (ev.TurnFinished, 100, 300)
        (note,) = backend.rollout.notes
        assert note.startswith(f"warning: a turn cannot be continued exactly with {cause}, so ")

    is_flag, sampling = cause.startswith("--"), wire._sampling
    if not is_flag:
        monkeypatch.setattr(wire, "_sampling", lambda request: sampling(request) | {cause: 1.0})
    with_rollout(tmp_path, test, extra_args=("--logits_processors", "mine:Budget") * is_flag)
