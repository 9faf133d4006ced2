"""Chat Completions, Responses and Messages through the real clients, with a BPE tokenizer on stand-in engines."""

import json
import logging
from pathlib import Path

import pytest

from executor.startup.checks.preview import check_prompts
from executor.tasks.prompts.chat import ChatTokens
from tests.support import bpe_run, fake_run

pytestmark = pytest.mark.real

AGENT = Path(__file__).parents[1] / "support/frameworks/with_three_apis.py"


def answer(prompt, serial):
    if prompt.endswith("box?<|im_end|>\n<|im_start|>assistant\n"):
        calls = ({"name": "shell", "arguments": {"command": each}} for each in ("list é", "read"))
        return "<think>a tool</think>Let me look.\n" + "".join(
            f"<tool_call>{json.dumps(c)}</tool_call>" for c in calls
        )
    return "<think>it is red</think>\n\nHere is the answer: red."


def train(folder, rows, **settings):
    """Return the sequences of each row's first sample too."""
    rows = [{"api": "openai", "number": number} | row for number, row in enumerate(rows)]
    settings |= {"anthropic_variables": True, "max_body_bytes": 1_000_000}
    run, tokenizer, _ = bpe_run.train(folder, f"{AGENT}:run", rows, answer, **settings)
    samples = [each for each in run.trainer.batches[1].samples if each.trajectory_id % 2 == 0]
    assert run.steps[0]["limits"] == run.steps[0]["dropped"] == {}, (
        run.root / "logs/agents.log"
    ).read_text()[-4000:]
    return run, tokenizer, [[each for each in samples if each.reward == row["number"]] for row in rows]


@pytest.mark.parametrize("chosen", [(0, 3, 8), range(9)], ids=["some", "all"])
def test_one_conversation_gives_the_same_tokens_through_all_three_apis(tmp_path, chosen):
    ways = [{"do": "chat"}, {"do": "responses"}, {"do": "messages", "api": "anthropic"}]
    rows = [way | {"stream": stream} for way in ways for stream in (False, True)]
    rows += [rows[2] | {"by_id": True}, rows[2] | {"by_item": True}, rows[5] | {"thinks": True}]
    run, tokenizer, found = train(tmp_path, [rows[i] for i in chosen])
    first, *others = ([(each.tokens.tolist(), each.loss_mask.tolist()) for each in row] for row in found)
    assert others == [first] * (len(chosen) - 1)
    assert run.steps[0]["agent_calls"] == {
        name: 2 * len(chosen) * count
        for name, count in {"first": 1, "merged": 2, "forked": 1, "retried": 0}.items()
    }
    text = tokenizer.decode(first[1][0])
    assert (
        '<think>a tool</think>Let me look.<tool_call>{"name": "shell", "arguments": {"command": "list é"}}'
        in text
    )


@pytest.mark.parametrize("stream", [False, True])
def test_the_runners_of_both_sdks_keep_their_history_and_counting_takes_no_turn(tmp_path, stream):
    rows = [
        {"do": "anthropics_runner", "api": "anthropic", "stream": stream},
        {"do": "openais_runner", "stream": stream},
        {"do": "count_anthropics_tokens", "api": "anthropic"},
        {"do": "count_openais_tokens"},
    ]
    run, tokenizer, found = train(tmp_path, rows, max_calls=2)
    assert run.steps[0]["agent_calls"] == {"first": 8, "merged": 8, "forked": 0, "retried": 0}
    anthropics, openais, counted = (tokenizer.decode(sample.tokens) for (sample,) in found[:3])
    assert anthropics == openais == counted
    assert all(text in counted for text in ("Run it.", "Be brief.", "What is in the box?", "three things"))


def test_an_attribution_that_changes_with_each_call_is_left_out(tmp_path):
    rows = [{"do": "send_attributions", "api": api} for api in ("anthropic", "openai")]
    run, tokenizer, ((first,), (second,)) = train(tmp_path, rows)
    assert run.steps[0]["agent_calls"] == {"first": 4, "merged": 8, "forked": 0, "retried": 0}
    assert first.tokens.tolist() == second.tokens.tolist()
    assert tokenizer.decode(first.tokens).startswith("<|im_start|>system\nBe brief.<|im_end|>")


ONE_SYSTEM = (
    "{%- for m in messages[1:] if m.role == 'system' %}{{ raise_exception('only one') }}{% endfor -%}"
)
SYSTEM_ROWS = [
    {"do": "send_system_messages", "api": api, "role": role, "number": 0}
    for api, role in (("openai", "developer"), ("openai", "system"), ("anthropic", "system"))
]


@pytest.mark.parametrize(
    ("guard", "firsts"),
    [
        (ONE_SYSTEM, ["Be brief.\n\nUse no tools.", "Be brief.\n\nUse no tools.", "Be brief.Use no tools."]),
        ("", ["Be brief.\n\nUse no tools.", "Be brief.", "Be brief."]),
    ],
    ids=["refused", "taken"],
)
def test_system_messages_are_joined_as_vllm_joins_them(tmp_path, monkeypatch, guard, firsts):
    monkeypatch.setattr(bpe_run, "TEMPLATE", guard + bpe_run.TEMPLATE)
    _, tokenizer, found = train(tmp_path, [row | {"number": i} for i, row in enumerate(SYSTEM_ROWS)])
    texts = [tokenizer.decode(sample.tokens) for (sample,) in found]
    assert [text.partition("<|im_end|>")[0] for text in texts] == [f"<|im_start|>system\n{x}" for x in firsts]
    assert [text.count("Use no tools.") for text in texts] == [1, 1, 1]


def test_the_check_before_a_run_counts_and_joins_too(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(bpe_run, "TEMPLATE", ONE_SYSTEM + bpe_run.TEMPLATE)
    bpe_run.write_tokenizer(tmp_path / "tokenizer")
    bpe_run.write_rows(tmp_path / "rows.jsonl", SYSTEM_ROWS[2:])
    agent = {"kind": "agent", "data_path": "rows.jsonl", "function": f"{AGENT}:run"}
    sizes = ("heterogeneous_rollout.max_model_len=512", "executor.trainer.max_seq_length_tokens=512")
    plan = fake_run.plan_with(tmp_path, agent | {"anthropic_variables": True}, *sizes)
    check_prompts(plan, ChatTokens.load(tmp_path / "tokenizer"))  # It raises if no prompt can be rendered.
    assert "warning" not in caplog.text


def test_keys_that_shape_the_prompt_give_the_prompt_of_transformers(tmp_path, caplog):
    rows = [{"do": "shape_the_prompt"}, {"do": "shape_anthropics_prompt", "api": "anthropic"}]
    with caplog.at_level(logging.WARNING):
        _, tokenizer, (openais, anthropics) = train(tmp_path, rows)

    def prompt(question, begun="", **variables):
        messages = [
            {"role": "user", "content": question},
            *[{"role": "assistant", "content": begun}] * bool(begun),
        ]
        options = {"add_generation_prompt": not begun, "continue_final_message": bool(begun), **variables}
        return tokenizer.apply_chat_template(messages, return_dict=False, **options)

    one, two, three, _, five = openais
    six, seven = anthropics
    for sample, question in ((one, "one"), (two, "two"), (five, "five"), (six, "six")):
        assert sample.tokens[: sample.loss_mask.argmax()].tolist() == prompt(question, enable_thinking=False)
    for sample, messages in ((three, ("three", "The ans")), (seven, ("seven", "{"))):
        assert sample.tokens[: sample.loss_mask.argmax()].tolist() == prompt(*messages)
    assert "four" in tokenizer.decode(three.tokens)  # The continued answer was merged.
    second_choice = openais[3].rollout_logprobs[openais[3].loss_mask]
    assert json.loads((tmp_path / "logprobs.json").read_text()) == second_choice.tolist()
    assert (
        caplog.text.count("unheard_of=1 has no effect: the model's chat template has no such variable") == 1
    )


def test_what_libra_lacks_is_refused_in_the_form_of_each_api_and_costs_nothing(tmp_path):
    rows = [{"do": "be_refused_by_openai"}, {"do": "be_refused_by_anthropic", "api": "anthropic"}]
    assert [len(row) for row in train(tmp_path, rows)[2]] == [1, 1]
