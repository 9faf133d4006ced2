"""A written model stops and renders its prompts as it did in training. transformers reads it back."""

import asyncio
import json
import shutil
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoTokenizer, GenerationConfig

from executor.monitoring.models import write_final_model
from executor.tasks.environments.base import Message, Observation
from executor.tasks.prompts.chat import ChatTokens
from executor.trainer.client import weights_folder
from executor.trainer.models.hf_folder import write_hf
from tests.support.bpe_run import write_tokenizer

pytestmark = pytest.mark.real


@pytest.fixture
def base(tmp_path):
    """As in Qwen's base models, only the chat template knows the token that ends a turn."""
    tokenizer = write_tokenizer(folder := tmp_path / "base")
    tokenizer.add_special_tokens({"eos_token": "<|endoftext|>"})
    tokenizer.save_pretrained(folder)
    config = {"model_type": "qwen3", "eos_token_id": tokenizer.eos_token_id}
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def stop_tokens(folder):
    ids = GenerationConfig.from_pretrained(folder).eos_token_id
    return AutoTokenizer.from_pretrained(folder).convert_ids_to_tokens(ids)


def test_an_exported_base_model_stops_at_the_end_of_a_turn(base, tmp_path):
    write_hf({"weight": torch.zeros(1)}, base, tmp_path / "out")
    assert stop_tokens(tmp_path / "out") == ["<|endoftext|>", "<|im_end|>"]


def test_the_final_model_has_the_stop_tokens_and_template_variables_of_its_run(base, tmp_path):
    async def publish(version, mode, folder):
        shutil.copytree(base, weights_folder(folder, version))

    tokens = ChatTokens.load(base).with_options({"enable_thinking": False})
    asyncio.run(write_final_model(SimpleNamespace(publish=publish), 1, tmp_path, tokens=tokens))
    assert stop_tokens(tmp_path / "final") == ["<|endoftext|>", "<|im_end|>"]

    def prompt(folder, **variables):
        return AutoTokenizer.from_pretrained(folder).apply_chat_template(
            [{"role": "user", "content": "hello"}], add_generation_prompt=True, return_dict=False, **variables
        )

    trained = tokens.first_prompt(Observation((Message("user", "hello"),)))
    assert prompt(tmp_path / "final") == trained != prompt(base)
    assert prompt(tmp_path / "final", enable_thinking=True) == prompt(base)
