"""The tokens of a chat with a real tokenizer and chat template, those of the tiny model."""

import json
import shutil
import subprocess
import sys

import pytest

from executor.tasks.builtin.arithmetic import Arithmetic
from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.chat import ChatTokens
from executor.testing.tiny_model import make_tiny_model
from libra.config.tasks.questions import ArithmeticConfig
from libra.core.errors import UserError
from tests.unit.executor.tasks.test_own_data import episode_of, make
from tests.unit.executor.tasks.test_row_prompts import CHAT, TOOL

pytest.importorskip("transformers")
pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_tiny_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(scope="module")
def chat(folder):
    return ChatTokens.load(folder)


def read(chat, ids):
    return chat._tokenizer.decode(ids)


def test_a_chat_with_a_tool_is_what_the_template_renders(chat):
    import numpy as np

    environment = Arithmetic(ArithmeticConfig(chat=True))
    episode = environment.reset(environment.tasks[0], np.random.default_rng(0))
    first = episode.first_prompt
    said = '<tool_call>\n{"name": "calculator", "arguments": {"expression": "1+1"}}\n</tool_call>'
    context = chat.first_prompt(first)
    context += [*chat.encode(said), *chat.stop_token_ids]
    context += chat.next_prompt(Observation(messages=(Message("tool", "2"),)), context)
    messages = [{"role": message.role, "content": message.content} for message in first.messages]
    messages += [{"role": "assistant", "content": said}, {"role": "tool", "content": "2"}]
    whole = chat._tokenizer.apply_chat_template(
        messages, tools=list(first.tools), tokenize=False, add_generation_prompt=True
    )
    assert read(chat, context) == whole
    assert context == chat.encode(whole)
    assert read(chat, context).endswith("<|im_start|>tool\n2<|im_end|>\n<|im_start|>assistant\n")


def test_texts_and_tokens(chat):
    assert chat.stop_token_ids == (258,)
    text = "aä€ <|im_end|> <tool_call>"
    assert chat.decode(chat.encode(text, plain=True)) == text
    assert 258 in chat.encode(text)
    assert 258 not in chat.encode(text, plain=True)
    assert 258 in chat.encode(text)  # the switch holds for one call
    assert chat.decode([*chat.encode("ab"), 300, 511, *chat.encode("c"), 258]) == "ab\ufffd\ufffdc"
    allowed = chat.allowed_token_ids("0123456789+-*")
    assert len(allowed) == 14
    assert set(chat.decode(allowed)) == set("0123456789+-*")


def test_a_folder_without_a_tokenizer_is_refused(tmp_path):
    with pytest.raises(UserError, match="its tokenizer cannot be read"):
        ChatTokens.load(tmp_path)


def test_a_driver_has_the_same_tokens_without_loading_torch(tmp_path):
    model = make_tiny_model(tmp_path / "tiny")
    code = f"""if True:
        import sys
        from executor.tasks.environments.base import Message, Observation
        from executor.tasks.prompts.chat import ChatTokens, import_tokenizers_only
        import_tokenizers_only()
        tokens = ChatTokens.load({str(model)!r})
        print(tokens.first_prompt(Observation(messages=(Message("user", "a 1"),))), "torch" in sys.modules)
    """
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    expected = ChatTokens.load(model).first_prompt(Observation(messages=(Message("user", "a 1"),)))
    assert (done.stdout, done.stderr) == (f"{expected} False\n", "")


def test_a_row_with_tools_has_the_ids_of_apply_chat_template(chat, tmp_path):
    environment = make(tmp_path, "dataset", {"messages": json.dumps(CHAT), "tools": [TOOL]})
    ids = chat.first_prompt(episode_of(environment).first_prompt)
    messages = [message | {"content": message["content"] or ""} for message in CHAT[:-1]]
    wanted = chat._tokenizer.apply_chat_template(
        messages, tools=[TOOL], add_generation_prompt=True, return_dict=False
    )
    assert ids == wanted
    assert "Harbour" in read(chat, ids)


@pytest.fixture(scope="module")
def base_model(folder, tmp_path_factory):
    """Begins every text with a token, as Llama does, and ends it with another than its template's, as Qwen's does."""
    from tokenizers import Tokenizer, processors

    model = shutil.copytree(folder, tmp_path_factory.mktemp("base") / "model")
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.add_special_tokens(["<s>"])
    tokenizer.post_processor = processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", tokenizer.token_to_id("<s>"))]
    )
    tokenizer.save(str(model / "tokenizer.json"))
    changes = {
        "tokenizer_config": {"eos_token": "<|endoftext|>", "bos_token": "<s>"},
        "generation_config": {"eos_token_id": 256},
    }
    for name, change in changes.items():
        path = model / f"{name}.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | change))
    return ChatTokens.load(model)


@pytest.mark.parametrize("text", ["3 + 4 =", "<s>3 + 4 =", "<|im_start|>user\n3 + 4?"])
def test_plain_text_has_the_tokenizer_s_ids_and_its_first_token_once(base_model, tmp_path, text):
    prompt = episode_of(make(tmp_path, "dataset", {"prompt": text}, chat=False)).first_prompt
    ids = base_model.first_prompt(prompt)
    assert ids == base_model._tokenizer(text.removeprefix("<s>")).input_ids
    assert read(base_model, ids[:1]) == "<s>"
    assert ids[0] not in base_model.next_prompt(Observation(text="7"), ids)


def test_a_turn_ends_where_the_template_ends_a_message(base_model):
    assert read(base_model, list(base_model.stop_token_ids)) == "<|endoftext|><|im_end|>"
