"""Chat templates of our own, in formats that Libra knows, reads with the response parser, or must refuse.

The tokenizer is the tiny model's, with each template's markers as special tokens.
"""

import json
import logging
import math
import re
import shutil

import pytest

from executor.cli.main import main
from executor.startup.checks.preflight import check_prompts
from executor.startup.plan import make_plan
from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.actions import action_end, tokens_up_to
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.read_back import ReadBack
from executor.tasks.prompts.tool_calls import BadCall, Call, Parameter, Tool, read_calls
from executor.tasks.prompts.written_calls import without_thoughts
from executor.testing.tiny_model import make_tiny_model
from libra.core.errors import UserError
from tests.support.fake_run import plan_with, run_fake
from tests.support.scripted import search_task
from tests.unit.executor.backend import test_environment

pytest.importorskip("transformers")
pytestmark = pytest.mark.real


def template(call="", thought="", answer="{{ m.content }}", result="{{ m.content }}", prompt="", tools=""):
    """Return a ChatML template with the given forms of a call `c`, a thought, an answer and a result."""
    return (
        f"{{% if tools %}}<|im_start|>system\n{{{{ tools | tojson }}}}{tools}<|im_end|>{{% endif %}}"
        "{% for m in messages %}<|im_start|>{{ m.role }}\n"
        f"{{% if m.role == 'assistant' %}}{{% if m.reasoning_content %}}{thought}{{% endif %}}"
        f"{{% if m.content %}}{answer}{{% endif %}}"
        f"{{% for each in m.tool_calls or [] %}}{{% set c = each.function %}}{call}{{% endfor %}}"
        f"{{% elif m.role == 'tool' %}}{result}{{% else %}}{{{{ m.content }}}}{{% endif %}}<|im_end|>{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<|im_start|>assistant\n{prompt}{{% endif %}}"
    )


TAGGED = '<tool_call>{"name": "{{ c.name }}", "arguments": {{ c.arguments | tojson }}}</tool_call>'
XML = (
    '<function name="{{ c.name }}">{% for key, value in c.arguments.items() %}'
    '<param name="{{ key }}">{{ value }}</param>{% endfor %}</function>'
)
MUSING = "<|muse|>{{ m.reasoning_content }}<|done|>"
CHANNELS = template(XML, MUSING, "<|say|>{{ m.content }}", "{{ m.name }}: {{ m.content }}")
"""Marks each part of a turn, and repeats the tool's name with its result."""
XML_CALLS = {
    "open_pattern": '<function name="(?P<name>[^"]+)">',
    "close": "</function>",
    "repeats": True,
    "content": "xml-inline",
    "content_args": {
        "tag_pattern": '<param name="(?P<key>[^"]+)">(?P<value>.*?)</param>',
        "value_parser": {"name": "json", "args": {"allow_non_json": True}},
    },
    "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
}
THOUGHTS = {"open": "<|muse|>", "close": "<|done|>"}
CHANNEL_FIELDS = {"thinking": THOUGHTS, "content": {"open": "<|say|>"}, "tool_calls": XML_CALLS}
BLOCKS = (
    "{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{% if m.reasoning_content %}<|muse|>{{ m.reasoning_content }}<|done|>{% endif %}"
    "{% if m.content %}<|say|>{{ m.content }}<|done|>{% endif %}{% for each in m.tool_calls or [] %}"
    "<|use|>{{ {'tool': each.function.name, 'args': each.function.arguments} | tojson }}<|done|>{% endfor %}"
    "<|over|>{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""Ends each part of a turn with the same token, and the turn with another."""
BLOCK_FIELDS = {
    "thinking": THOUGHTS,
    "content": {"open": "<|say|>", "close": "<|done|>"},
    "tool_calls": {
        "open": "<|use|>",
        "close": "<|done|>",
        "repeats": True,
        "content": "json",
        "transform": {"function": {"name": "{content.tool}", "arguments": "{content.args}"}},
    },
}
EDIT = Tool("edit", "", {"old": Parameter(""), "new": Parameter(""), "count": Parameter("", "integer")})
ARGUMENTS = {"old": "  a < é\n", "new": "1984", "count": 2}
XML_EDIT = (
    '<function name="edit"><param name="old">  a < é\n</param><param name="new">1984</param>'
    '<param name="count">2</param></function>'
)
BLOCK_EDIT = f"<|use|>{json.dumps({'tool': 'edit', 'args': ARGUMENTS})}<|done|>"
ROOM = "heterogeneous_rollout.max_model_len=2000", "executor.trainer.max_seq_length_tokens=2000"
PARSER = "executor.engines.tool_call_parser=minicpm5"
NO_TOOLS = {"kind": "gsm8k", "num_tasks": 2}


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    return make_tiny_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture
def load(tiny, tmp_path):
    """Write the model `tmp_path / "tiny"` with a chat template and a response template's fields, and load it."""

    def load(text, fields=None):
        folder = shutil.copytree(tiny, tmp_path / "tiny", dirs_exist_ok=True)
        (folder / "chat_template.jinja").unlink()
        settings = json.loads((folder / "tokenizer_config.json").read_text())
        settings |= {"chat_template": text, "extra_special_tokens": re.findall(r"<\|\w+\|>", str(text))}
        if fields:
            settings["response_template"] = {"start_anchor": "<|im_start|>assistant\n", "fields": fields}
        (folder / "tokenizer_config.json").write_text(json.dumps(settings))
        return ChatTokens.load(folder)

    return load


def text_of(tokens, written):
    return tokens.turn_text(tokens.encode(written))


def test_preview_and_check_refuse_a_call_that_libra_cannot_read(load, tmp_path, capsys):
    load(template(XML))
    job = {
        "hardware_config": "CPU",
        "cluster": {"num_nodes": 1, "gpus_per_node": 2},
        **{"total_steps": 1, "batch_size": 2, "n_samples": 2},
        "executor": {"model_path": "tiny"},
        "workload": {"kind": "environment", "environment": search_task(tmp_path)},
    }
    (path := tmp_path / "job.yaml").write_text(json.dumps(job))
    for command in (["preview"], ["check", "--out", str(tmp_path / "run")]):
        assert main([*command, str(path)]) == 2
        line = capsys.readouterr().err.splitlines()[-1]
        assert """cannot read the tool call '<function name="calc">""" in line
        assert "set executor.engines.tool_call_parser" in line
    assert main(["preview", str(path), "--set", PARSER]) == 0


def test_an_unread_call_matters_only_with_tools_that_no_parser_covers(load, tmp_path):
    tokens = load(template(XML))
    check_prompts(plan_with(tmp_path, NO_TOOLS, *ROOM), tokens)
    check_prompts(plan_with(tmp_path, search_task(tmp_path, dialogue={"chat": False}), *ROOM), tokens)
    check_prompts(plan_with(tmp_path, search_task(tmp_path), *ROOM, PARSER), tokens)
    with pytest.raises(UserError, match="tool_call_parser needs episodes with step_parsed"):
        check_prompts(plan_with(tmp_path, {"kind": "arithmetic", "chat": True}, *ROOM, PARSER), tokens)


def test_a_thought_that_counts_as_the_answer_is_refused_without_tools(load, tmp_path):
    with pytest.raises(UserError, match=r"cannot tell a thought from the answer.*response_template"):
        check_prompts(plan_with(tmp_path, NO_TOOLS, *ROOM, PARSER), load(CHANNELS))
    check_prompts(plan_with(tmp_path, NO_TOOLS, *ROOM), load(CHANNELS, CHANNEL_FIELDS))


def test_a_run_that_has_begun_resumes_with_a_warning(load, tmp_path, caplog):
    tokens, new = load(CHANNELS), plan_with(tmp_path, NO_TOOLS, *ROOM, "total_steps=1")
    with pytest.raises(UserError, match="cannot tell a thought"):
        check_prompts(make_plan(new.resolved, tmp_path / "run"), tokens)
    run_fake(tmp_path, given=new)
    with caplog.at_level(logging.WARNING):
        check_prompts(make_plan(new.resolved, tmp_path / "run"), tokens)
    assert re.search(
        "this run resumes, but a new one would be rejected: .*cannot tell a thought", caplog.text
    )


PARTS = (
    "{% if m.content is string %}{{ m.content }}"
    "{% else %}~{{ m.content[0].thinking }}~{{ m.content[1].text }}{% endif %}"
)
GREEDY = {**XML_CALLS, "open_pattern": r'(?:<function name="|, )(?P<name>\w+)(?:">|\()'}
CASES = {
    "known": (template(TAGGED, "<think>{{ m.reasoning_content }}</think>"), None, ""),
    "known-prefilled": (template(TAGGED, "<think>{{ m.reasoning_content }}</think>", prompt="<think>"), None, ""),
    "arguments-as-text": (template(TAGGED.replace(" | tojson", ' + ""')), None, ""),
    "call-only-described": (template(tools="Write <tool_call>{...}</tool_call>"), None, ""),
    "call-never-shown": (template(), None, "call"),
    "arguments-lost": (template(TAGGED.replace("arguments\"", 'args"')), None, "call"),
    "arguments-escaped": (template(TAGGED.replace("tojson", "tojson | replace('<', '&lt;')")), None, "call"),
    "result-left-out": (template(TAGGED, result=""), None, "result"),
    "result-counts-tools": (template(TAGGED, result="{{ m.content }}{{ (tools or []) | length }}"), None, "result"),
    "thought": (template(TAGGED, MUSING), None, "answer"),
    "thought-as-a-part": (template(TAGGED, answer=PARTS), None, "answer"),
    "thought-only-removed": (template(TAGGED, answer="{{ m.content.split('</mind>')[-1] }}"), None, "answer"),
    "think-only-removed": (template(TAGGED, answer="{{ m.content.split('</think>')[-1] }}"), None, ""),
    "thought-without-opening": (template(TAGGED, "{{ m.reasoning_content }}</think>"), None, "answer"),
    "blocks": (BLOCKS, None, "answer call"),
    "parsed-blocks": (BLOCKS, BLOCK_FIELDS, ""),
    "parsed-channels": (CHANNELS, CHANNEL_FIELDS, ""),
    "parser-without-calls": (CHANNELS, {"thinking": THOUGHTS, "content": {}}, "call"),
    "parser-of-another-format": (template(XML), BLOCK_FIELDS, "call"),
    "parser-that-calls-prose": (template(XML), {"content": {}, "tool_calls": GREEDY}, "call"),
    "invalid-parser": (template(XML), {"content": {"open_pattern": "("}}, "call"),
}  # fmt: skip


@pytest.mark.parametrize(("text", "fields", "problems"), CASES.values(), ids=CASES)
def test_each_problem_of_a_template_is_found(load, text, fields, problems):
    found = load(text, fields).read_back
    assert [name for name in ("answer", "call", "result") if getattr(found, name)] == problems.split()


def test_thinking_can_be_turned_off_instead(load):
    tokens = load(
        template(TAGGED, MUSING, prompt="{% if enable_thinking is false %}<|muse|><|done|>{% endif %}")
    )
    assert tokens.read_back.answer
    assert tokens.with_options({"enable_thinking": False}).read_back == ReadBack()


@pytest.mark.parametrize(
    ("text", "fields", "call"),
    [(CHANNELS, CHANNEL_FIELDS, XML_EDIT), (BLOCKS, BLOCK_FIELDS, BLOCK_EDIT)],
    ids=["channels", "blocks"],
)
def test_the_response_parser_reads_whole_calls_and_no_thoughts(load, text, fields, call):
    tokens, wanted = load(text, fields), Call("edit", ARGUMENTS)
    thought = f"<|muse|>3? </think> {call.removesuffix('<|done|>')}<|done|>"
    assert without_thoughts(text_of(tokens, f"{thought}<|say|>It is 4.")) == "It is 4."
    assert read_calls(text_of(tokens, thought + call + call), [EDIT]) == [wanted, wanted]
    assert text_of(tokens, "It is 4.") == "It is 4."

    turn = tokens.encode(thought + call)
    for end in range(len(turn)):
        cut = tokens.turn_text(turn[:end])
        assert "3?" not in without_thoughts(cut)
        assert not any(type(each) is Call for each in read_calls(cut, [EDIT], is_cut_off=True)), cut

    good, bad = read_calls(text_of(tokens, call + call.replace('"old"', "old")), [EDIT])
    assert (good, type(bad)) == (wanted, BadCall)

    invented = turn + tokens.encode(f"<|say|>It worked.<|done|>{call[:30]}")
    whole = tokens.turn_text(invented)
    assert tokens_up_to(whole[: action_end(whole, ())], invented, tokens.turn_text) in (
        len(turn),
        len(turn) + 1,
    )


@pytest.mark.parametrize(("answer", "reward"), [("<answer>Eiffel</answer>", 1), ("Who knows?", 0)])
def test_an_episode_calls_its_tool_and_is_scored_without_its_thought(
    load, tmp_path, monkeypatch, answer, reward
):
    tokens, environment = (
        load(CHANNELS, CHANNEL_FIELDS),
        plan_with(tmp_path, search_task(tmp_path)).environment,
    )
    monkeypatch.setattr(test_environment, "ChatTokens", lambda *_: tokens)
    place = test_environment.Place(environment, max_model_len=4000, tool_timeout_s=math.inf)
    place.loop.waits_for_threads = True
    thought = "<|muse|><answer>Eiffel</answer><|done|>"
    call = '<function name="search"><param name="query">tower</param></function>'
    try:
        for turn, text in enumerate((call, f"<|say|>{answer}")):
            place.say(*tokens.encode(f"{thought}{text}<|im_end|>"), turn=turn)
            place.run()
    finally:
        place.loop.run_until_complete(environment.close())
        place.loop.close()
    assert re.search("tool\nsearch: .*Eiffel built the tower", tokens.decode(place.episode.tokens), re.DOTALL)
    assert (place.errors, place.episode.reward) == ([], reward)


def test_a_thought_that_the_prompt_opens_is_read_by_the_response_parser(load):
    tokens = load(template(TAGGED, MUSING, prompt="<|muse|>"), {"thinking": THOUGHTS, "content": {}})
    assert tokens.read_back == ReadBack()
    assert text_of(tokens, "3?<|done|>4") == "<think>3?</think>4"
    assert text_of(tokens, "<|im_start|>assistant\n<|muse|>").endswith("<think>")


def test_a_turn_does_not_stop_at_the_end_of_its_thought(load):
    tokens = load(BLOCKS, BLOCK_FIELDS)
    stops = [tokens.decode([each], special=True) for each in tokens.stop_token_ids]
    assert "<|over|>" in stops
    assert "<|done|>" not in stops


HERMES = [
    {"name": "default", "template": template()},
    {"name": "tool_use", "template": template(TAGGED, result="<r>{{ m.content }}</r>")},
]


@pytest.mark.parametrize(
    ("text", "fields", "call", "result"),
    [
        (CHANNELS, CHANNEL_FIELDS, XML_EDIT, "edit: ok"),
        (
            template(TAGGED, result="{{ m.name }}={{ m.content }}"),
            None,
            '<tool_call>\n{"name": "edit"}',
            "edit=ok",
        ),
        (HERMES, None, '<tool_call>{"name": "edit"}</tool_call>', "<r>ok</r>"),
    ],
    ids=["parsed", "known", "two-templates"],
)
def test_a_result_is_written_as_the_template_writes_it_after_a_call(load, text, fields, call, result):
    tokens = load(text, fields)
    turn = tokens.encode(f"{call}<|im_end|>")
    added = tokens.next_prompt(Observation((Message("tool", "ok"),)), turn, tokens.called_tools(turn))
    assert (
        tokens.decode(added, special=True) == f"<|im_start|>tool\n{result}<|im_end|><|im_start|>assistant\n"
    )


def test_trls_completions_keep_a_thought_apart_whose_markers_are_special_tokens(load):
    tokens = load(template() + "{# <|channel|> <|message|> <|end|> #}")
    turn = tokens.encode("<|channel|>analysis<|message|>3?<|end|><|channel|>final<|message|>4<|im_end|>")
    assert tokens.as_in_trl(turn, None) == "<think>3?</think>4"
