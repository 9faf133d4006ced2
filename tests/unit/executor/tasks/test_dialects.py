"""Thoughts and tool calls in other model families' formats. tests/real/test_templates.py has their templates."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from executor.tasks.prompts.actions import action_end, tokens_up_to
from executor.tasks.prompts.dialects import _DIALECTS, dialect_of
from executor.tasks.prompts.tool_calls import BadCall, Call, Parameter, Tool, read_calls
from executor.tasks.prompts.written_calls import without_thoughts

TOOLS = [Tool("calc", "", {"text": Parameter(""), "exact": Parameter("", "boolean", required=False)})]
TEXT = 'a<b, {c: "é"}'
JSON = '{"text": "a<b, {c: \\"é\\"}", "exact": true}'
LISTED = f'[{{"name": "calc", "arguments": {JSON}}}]'


def deepseek(text):
    return text.replace("|", "\N{FULLWIDTH VERTICAL LINE}").replace("_", "▁")


CALLS = {
    "harmony": (
        "<|channel|>",
        "<|channel|>analysis<|message|>Hm<|end|><|start|>assistant<|channel|>commentary to=functions.calc "
        f"<|constrain|>json<|message|>{JSON}",
    ),
    "gemma": (
        "<|tool_call>",
        f'<|channel>thought\nHm<channel|><|tool_call>call:calc{{exact:true,text:<|"|>{TEXT}<|"|>}}<tool_call|>',
    ),
    "glm": (
        "<arg_key>",
        f"<think>Hm</think><tool_call>calc\n<arg_key>text</arg_key>\n<arg_value>{TEXT}</arg_value>\n"
        "<arg_key>exact</arg_key><arg_value>true</arg_value>\n</tool_call>",
    ),
    "deepseek-v3": (
        "tool▁call▁begin",
        deepseek(f"<|tool_calls_begin|><|tool_call_begin|>function<|tool_sep|>calc\n```json\n{JSON}\n```")
        + deepseek("<|tool_call_end|><|tool_calls_end|>"),
    ),
    "deepseek-v3.1": (
        "tool▁call▁begin",
        deepseek(f"<|tool_call_begin|>calc<|tool_sep|>{JSON}<|tool_call_end|>"),
    ),
    "mistral-list": ("[TOOL_CALLS]", f"[TOOL_CALLS] {LISTED}"),
    "mistral": ("[TOOL_CALLS]", f"[THINK]Hm[/THINK][TOOL_CALLS]calc[CALL_ID]abcdefghi[ARGS]{JSON}"),
    "phi": ("<|/tool|>", f"<|tool_call|>{LISTED}<|/tool_call|>"),
    "phi-functools": ("<|/tool|>", f"functools{LISTED}"),
    "olmo": ("<function_calls>", f"<function_calls>calc(text={TEXT!r}, exact=true)</function_calls>"),
}


@pytest.mark.parametrize(("marker", "turn"), CALLS.values(), ids=CALLS)
def test_a_call_is_read_and_one_that_was_cut_off_fails(marker, turn):
    rewrite = dialect_of(marker).rewrite
    assert read_calls(rewrite(turn), TOOLS) == [Call("calc", {"text": TEXT, "exact": True})]
    assert "Hm" not in without_thoughts(rewrite(turn))
    (cut,) = read_calls(rewrite(turn.partition("é")[0]), TOOLS)
    assert isinstance(cut, BadCall)
    assert rewrite("It is 4.") == "It is 4."


@pytest.mark.parametrize(
    ("marker", "thought", "answer"),
    [
        (
            "<|channel|>",
            "<|channel|>analysis<|message|>3?",
            "<|end|><|start|>assistant<|channel|>final<|message|>4",
        ),
        ("<|tool_call>", "<|channel>thought\n3? <|tool_call>call:calc{}<tool_call|>", "<channel|>4"),
        ("[TOOL_CALLS]", "[THINK]3?", "[/THINK]4"),
    ],
)
def test_a_thought_is_neither_answer_nor_call(marker, thought, answer):
    rewrite = dialect_of(marker).rewrite
    assert without_thoughts(rewrite(thought + answer)) == "4"
    assert without_thoughts(rewrite(thought)) == ""
    assert not read_calls(rewrite(thought + answer), TOOLS)


def test_python_calls_may_hold_only_literals():
    (call,) = read_calls(dialect_of("<function_calls>").rewrite("<function_calls>calc(text=str(1))"), TOOLS)
    assert isinstance(call, BadCall)


PIECES = sorted({turn[start : start + 24] for _, turn in CALLS.values() for start in range(0, len(turn), 8)})


@given(st.lists(st.sampled_from([*PIECES, *(each.marker for each in _DIALECTS), "\0", "\ud800"]), max_size=8))
def test_no_text_raises(pieces):
    for dialect in _DIALECTS:
        assert len(read_calls(dialect.rewrite("".join(pieces)), TOOLS)) <= len(pieces)


@pytest.mark.parametrize(("marker", "turn"), CALLS.values(), ids=CALLS)
def test_no_beginning_of_a_call_is_carried_out(marker, turn):
    rewrite = dialect_of(marker).rewrite
    whole = turn.removesuffix(deepseek("<|tool_calls_end|>"))
    for end in range(len(whole)):
        assert not any(
            type(each) is Call for each in read_calls(rewrite(whole[:end]), TOOLS, is_cut_off=True)
        ), end


@pytest.mark.parametrize("name", ["gemma", "glm", "deepseek-v3.1", "phi", "olmo"])
def test_a_turn_is_cut_after_the_familys_own_closing_mark(name):
    marker, turn = CALLS[name]
    written = [*map(ord, f"{turn} It is 4.")]

    def text_of(tokens):
        return dialect_of(marker).rewrite("".join(map(chr, tokens)))

    text = text_of(written)
    assert tokens_up_to(text[: action_end(text, ["calc"])], written, text_of) == len(turn)
