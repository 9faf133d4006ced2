"""Group drafts in the simulator: the causal replay, the price, and what `sim acceptance` takes for a group."""

import json

import numpy as np
import pytest
import yaml

from libra.core.errors import UserError
from libra.cost.serving.speculation import SpeculationConfig, schedule_of
from sim.cli.main import main
from sim.engine import acceptance as group_acceptance
from sim.engine.acceptance import Rollout, replay, replay_groups
from tests.unit.sim.backend.test_speculation import MEASURED, Letters, cost_of, resolved

CONFIG = SpeculationConfig()
WITH_GROUPS = MEASURED | {"group_accepted_tokens": [0.6, 1.0, 1.2, 1.35]}


def tokens_per_step(*rollouts):
    counts = replay_groups(rollouts, CONFIG)
    return counts.decoded / counts.steps[-1]


def saying(*parts, prompt="p", step=0):
    output = [token for part in parts for token in part]
    return Rollout([0, *output], [(1, 1 + len(output))], prompt, step)


TEXT = range(1, 129)


def test_a_sibling_helps_only_once_its_chunk_has_been_delivered():
    assert tokens_per_step(saying(TEXT), saying(TEXT)) == 1
    assert tokens_per_step(saying(TEXT), saying(range(1000, 1128), TEXT)) == 1
    assert tokens_per_step(saying(TEXT), saying(range(1000, 1256), TEXT)) > 1.2


def test_an_earlier_epoch_helps_until_the_pool_is_full(monkeypatch):
    epochs = saying(TEXT, step=2), saying(TEXT, step=1)
    assert tokens_per_step(*epochs) > 1.6
    monkeypatch.setattr(group_acceptance, "_POOL_TOKENS", 128)
    assert tokens_per_step(*epochs) == 1


def common_suffix(first, second):
    padded = [([each[0]] * 16 + each)[-16:] for each in (first, second)]
    return next((n for n in range(16) if padded[0][-1 - n] != padded[1][-1 - n]), 16)


def draft_by_search(context, prompt, chunks, config):
    """Try every place. `chunks` has the prompt, context and tokens of each delivered chunk, the oldest first."""
    draft, matched = [], 0
    for n in range(config.prompt_lookup_max, config.prompt_lookup_min - 1, -1):
        if places := [i + n for i in range(len(context) - n) if context[i : i + n] == context[-n:]]:
            place = places[0 if config.method == "ngram" else -1]
            draft, matched = context[place:], common_suffix(context, context[:place])
            break
    draft = draft + context[-1:] * 32 * (config.method == "ngram_gpu")
    entries = [
        (of, common_suffix(context, before + tokens[:i]), tokens[i:])
        for of, before, tokens in chunks
        for i in range(len(tokens))
    ]
    for anywhere in (False, True):
        for size in (16, 8, 4, 2):
            found = [each for each in entries if each[1] >= size and (anywhere or each[0] == prompt)]
            if found and found[-1][1] > matched:
                _, matched, draft = found[-1]
    return draft[: config.num_speculative_tokens]


@pytest.mark.parametrize("method", ["ngram", "ngram_gpu"])
def test_the_replay_equals_a_search_of_the_delivered_chunks_at_every_step(method, monkeypatch):
    monkeypatch.setattr(group_acceptance, "CHUNK_TOKENS", 10)
    monkeypatch.setattr(group_acceptance, "DELIVERY_DELAY_TOKENS", 5)
    config, rng = SpeculationConfig(method=method), np.random.default_rng(1)
    turns = [(3, 30), (36, 60)]
    rollouts = [
        Rollout(rng.choice([0, 7, 90_000], 60, p=[0.6, 0.3, 0.1]).tolist(), turns, prompt) for prompt in "aab"
    ]
    sampled_at = {place: now for now, place in enumerate(i for turn in turns for i in range(*turn))}
    cuts = [(first, min(first + 10, end)) for start, end in turns for first in range(start, end, 10)]
    steps = 0
    for rollout in rollouts:
        for start, end in turns:
            position = start + 1
            while position < end:
                chunks = [
                    (each.prompt, each.tokens[:first], each.tokens[first:last])
                    for first, last in cuts
                    for each in rollouts
                    if sampled_at[last - 1] + 5 < sampled_at[position]
                ]
                for token in draft_by_search(rollout.tokens[:position], rollout.prompt, chunks, config):
                    if rollout.tokens[position : position + 1] != [token]:
                        break
                    position += 1
                steps, position = steps + 1, position + 1
    assert replay_groups(rollouts, config).steps[-1] == steps != replay(rollouts, config).steps[-1]


@pytest.mark.parametrize("method", ["ngram", "ngram_gpu"])
def test_group_drafts_pay_by_their_acceptance_and_cost_time_at_any_draft_length(tmp_path, method):
    same = {"method": method, "num_speculative_tokens_per_batch_size": [[1, 8, 4]]}
    stock = cost_of(tmp_path, acceptance=WITH_GROUPS, **same)
    assert stock == cost_of(tmp_path, acceptance=MEASURED, **same)
    useful, useless = (
        cost_of(tmp_path, acceptance=given, group_drafts=True, **same) for given in (WITH_GROUPS, MEASURED)
    )
    times = [cost.draft_steps[4].token_s(4096) for cost in (useful, stock, useless)]
    assert times[0] < times[1] < times[2] / 1.01
    at_length_0 = useful.draft_steps[64].token_s(0) / stock.draft_steps[64].token_s(0)
    assert 1.03 < at_length_0 < 1.1 if method == "ngram" else 1.005 < at_length_0 < 1.02
    assert (schedule_of(useful), useful.async_scheduling) == (schedule_of(stock), stock.async_scheduling)


def test_results_say_when_group_drafts_were_not_measured(tmp_path):
    def caveat(acceptance):
        given = resolved(tmp_path, acceptance=acceptance, group_drafts=True)
        return given.experiment.heterogeneous_rollout.engine.speculation.caveat()

    assert "group drafts are assumed to add nothing" in caveat(MEASURED)
    assert "assumed" not in caveat(WITH_GROUPS)
    with pytest.raises(
        UserError, match="group_accepted_tokens has 1 draft lengths, but accepted_tokens has 4"
    ):
        caveat(MEASURED | {"group_accepted_tokens": [0.5]})
    with pytest.raises(UserError, match="group_accepted_tokens must lie between 0 and the draft length"):
        caveat(MEASURED | {"group_accepted_tokens": [2, 2, 2, 2]})


@pytest.mark.parametrize(
    ("prompts", "fields", "is_group", "gains"),
    [
        ((1, 1), ({}, {}), True, False),
        ((1, 2), ({}, {}), False, False),
        ((1, 2), ({"task_id": 0}, {"task_id": 0}), True, False),
        ((1, 1), ({"step": 1}, {"step": 2}), False, True),
    ],
)
def test_the_command_finds_groups_and_steps(tmp_path, capsys, prompts, fields, is_group, gains):
    rows = [
        {"prompt_token_ids": [prompt], "output_token_ids": list(range(10, 40)), **more}
        for prompt, more in zip(prompts, fields, strict=True)
    ]
    (tmp_path / "rollouts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert main(["acceptance", str(tmp_path / "rollouts.jsonl"), "--out", str(tmp_path / "out.yaml")]) == 0
    written = yaml.safe_load((tmp_path / "out.yaml").read_text())["heterogeneous_rollout"]["engine"]
    measured = written["speculation"]["acceptance"]
    assert (measured["accepted_tokens"][-1], measured["group_accepted_tokens"][-1] > 0.5) == (0, gains)
    assert ("keep whole groups" not in capsys.readouterr().err) == is_group


def test_a_runs_later_steps_draft_from_its_earlier_ones_and_not_the_reverse(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("libra.workloads.formats.tokens.load_tokenizer", lambda name: Letters())
    (tmp_path / "samples").mkdir()
    (tmp_path / "run.json").write_text("{}")

    def printed(*turns):
        for step, turn in enumerate(turns):
            (tmp_path / f"samples/train-00000{step}.jsonl").write_text(
                json.dumps({"task": 0, "turns": [turn]})
            )
        assert main(["acceptance", str(tmp_path), "--tokenizer", "a/model"]) == 0
        return float(capsys.readouterr().out.splitlines()[3].split()[-1])

    whole = {"input": "?", "output": "abcdefgh"}
    repeated = {"input": "abcdefgh?", "output": "abcdefgh"}
    assert printed(repeated, whole) > printed(whole, repeated)
