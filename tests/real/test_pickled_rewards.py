"""A function of the caller gives the same values in the process that scores with it."""

import functools
import subprocess
import sys

import pytest

from executor._calls.job_code import reward_key

pytestmark = pytest.mark.real


def elsewhere(reward, folder):
    """Return what the stored function returns in a fresh process, and the notes for the user."""
    files, notes = {}, []
    name = reward_key(reward, None, files, notes, by_class=False).rpartition(":")[2]
    for file, content in files.items():
        (folder / file).write_bytes(content)
    code = f"import job_rewards; print(job_rewards.{name}('abc'))"
    return float(subprocess.check_output([sys.executable, "-c", code], cwd=folder)), notes


def test_a_cached_helper_travels_with_its_reward(tmp_path):
    @functools.lru_cache(maxsize=7)
    def factorial(number):
        return number * factorial(number - 1) if number else 1

    def score(response):
        return factorial(len(response)) + factorial.cache_info().maxsize

    assert elsewhere(score, tmp_path) == (13, [])


def test_a_model_in_a_reward_keeps_its_hidden_states_and_is_named_as_a_copy(tmp_path):
    import torch
    from transformers import Qwen3Config, Qwen3Model

    sizes = {"hidden_size": 16, "intermediate_size": 16, "head_dim": 8, "vocab_size": 128}
    model = Qwen3Model(
        Qwen3Config(num_hidden_layers=2, num_attention_heads=2, num_key_value_heads=2, **sizes)
    )

    def embed(response):
        found = model(torch.tensor([list(response.encode())]), output_hidden_states=True)
        return found.hidden_states[1].abs().sum().item()

    value, notes = elsewhere(embed, tmp_path)
    assert value == pytest.approx(embed("abc"), rel=1e-5)
    assert notes == ["note: embed gets a copy of its Qwen3Model, which training does not update"]
