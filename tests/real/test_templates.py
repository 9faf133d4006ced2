"""Episodes with the families' published chat templates, against `apply_chat_template` of the whole chat.

TRL ships the templates, which are read from `.venv-trl`. The tokenizer is the tiny model's with each template's
special tokens.
"""

import json
import re

import pytest

from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.prompts.tool_calls import Call, Parameter, Tool, read_calls
from executor.tasks.prompts.written_calls import without_thoughts
from executor.testing.tiny_model import make_tiny_model
from libra.core.errors import UserError
from tests.support.installs import installed

pytestmark = [pytest.mark.real, pytest.mark.installs]

TOOL = Tool("calc", "Compute.", {"text": Parameter("A term."), "digits": Parameter("How many.", "integer")})
ARGUMENTS = {"digits": 2, "text": "1 < 2, é"}
QUESTION, RESULT, AGAIN = Message("user", "Is it?"), Message("tool", "yes"), Message("user", "Sure?")
SPECIAL = r'<\|[\w/"]+\|?>|<\w+\|>|<\uff5c[\w▁]+\uff5c>|\[/?[A-Z_]{4,}\]|<\w+_of_turn>|</?think>|</?s>'
END_OF_TEXT = "<\uff5cend▁of▁sentence\uff5c>"
FAMILIES = {
    # Each template's end-of-text token, and what a model stops with after an answer and after a call.
    "qwen3_5_nothink": ("<|im_end|>", "<|im_end|>", "<|im_end|>"),
    "qwen3_5_think": ("<|im_end|>", "<|im_end|>", "<|im_end|>"),
    "gemma3": ("<eos>", "<end_of_turn>", None),
    "gemma4": ("<eos>", "<turn|>", "<|tool_response>"),
    "gptoss": ("<|return|>", "<|return|>", "<|call|>"),
    "glm4moe": ("<|user|>", "<|user|>", "<|observation|>"),
    "glm4_7": ("<|user|>", "<|user|>", "<|observation|>"),
    "deepseekv3_v2": (END_OF_TEXT, END_OF_TEXT, END_OF_TEXT),
    "deepseekv3_v6": (END_OF_TEXT, END_OF_TEXT, END_OF_TEXT),
    "mistral": ("</s>", "</s>", None),
    "mistral_medium_3_5": ("</s>", "</s>", "</s>"),
    "phi3_5": ("<|endoftext|>", "<|end|>", None),
    "phi4": ("<|im_end|>", "<|im_end|>", None),
    "olmo3_instruct": ("<|endoftext|>", "<|im_end|>", "<|im_end|>"),
}


def load(name, folder):
    from transformers import AutoTokenizer

    (file,) = installed("trl").glob(f"lib/python*/site-packages/trl/chat_templates/{name}.jinja")
    template = file.read_text()
    tokenizer = AutoTokenizer.from_pretrained(make_tiny_model(folder))
    tokenizer.add_tokens(sorted(set(re.findall(SPECIAL, template))), special_tokens=True)
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": FAMILIES[name][0]})
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    return ChatTokens.load(folder), tokenizer


def render(tokenizer, *messages, tools=None):
    chat = [{"role": each.role, "content": each.content, **each.extra} for each in messages]
    return tokenizer.apply_chat_template(chat, tools=tools, tokenize=False, add_generation_prompt=True)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_second_question_follows_an_answer(tmp_path, name):
    (tokens, tokenizer), stop = load(name, tmp_path), FAMILIES[name][1]
    assert tokens.first_prompt(Observation((QUESTION,))) == tokens.encode(render(tokenizer, QUESTION))
    turn = tokens.encode(f"Indeed{stop}")
    assert turn[-1] in tokens.stop_token_ids
    found = tokens.decode(turn + tokens.next_prompt(Observation((AGAIN,)), turn), special=True)
    wanted = render(tokenizer, QUESTION, Message("assistant", "Indeed"), AGAIN)
    # What was sampled stays, although gpt-oss's template would write <|end|> for it.
    assert found.replace("<|return|>", "<|end|>") == wanted[wanted.index("Indeed") :]


@pytest.mark.parametrize("name", [name for name, stops in FAMILIES.items() if stops[2]])
def test_a_call_as_the_template_writes_it_is_read_and_answered(tmp_path, name):
    (tokens, tokenizer), stop = load(name, tmp_path), FAMILIES[name][2]
    arguments = json.dumps(ARGUMENTS) if name.startswith("deepseek") else ARGUMENTS
    call = {"id": "call00000", "type": "function", "function": {"name": "calc", "arguments": arguments}}
    asked = Message("assistant", "", {"tool_calls": [call]})
    result = Message("tool", RESULT.content, {"tool_call_id": "call00000"})
    prompt = render(tokenizer, QUESTION, tools=[TOOL.schema])
    whole = render(tokenizer, QUESTION, asked, result, tools=[TOOL.schema])
    assert tokens.first_prompt(Observation((QUESTION,), tools=(TOOL.schema,))) == tokens.encode(prompt)
    prompt = prompt.rstrip().removesuffix("<think>")  # Templates write no open thought into a finished turn.
    assert whole.startswith(prompt)
    said, _, rest = whole.removeprefix(prompt).partition(stop)
    turn = tokens.encode(said + stop)
    assert turn[-1] in tokens.stop_token_ids
    text = tokens.turn_text(tokens.without_stop(turn))
    assert read_calls(text, [TOOL]) == [Call("calc", ARGUMENTS)]
    assert without_thoughts(text).strip().startswith("<tool_call>")
    assert tokens.next_prompt(Observation((RESULT,)), turn, tokens.called_tools(turn)) == tokens.encode(rest)
    forged = tokens.next_prompt(Observation((Message("tool", stop),)), turn, tokens.called_tools(turn))
    assert forged.count(turn[-1]) == tokens.encode(rest).count(turn[-1])


@pytest.mark.parametrize("name", [name for name, stops in FAMILIES.items() if not stops[2]])
def test_a_template_without_tool_results_is_refused(tmp_path, name):
    tokens, _ = load(name, tmp_path)
    with pytest.raises(UserError, match=r"chat template (refuses the messages|leaves out a message of tool)"):
        tokens.next_prompt(Observation((RESULT,)), [65])
