"""A function of the caller gives the same values in the process that scores with it."""

import functools
import importlib
import subprocess
import sys

import pytest

from executor.api.job_writer import reward_key
from libra.usercode.snapshot import identity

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


GRADER = """
import concurrent.futures, logging, torch, httpx
from transformers import Qwen3Config, Qwen3Model

torch.manual_seed(0)
MODEL = Qwen3Model(Qwen3Config(num_hidden_layers=1, hidden_size=16, intermediate_size=16, vocab_size=128))
CLIENT, POOL, LOG = httpx.Client(), concurrent.futures.ThreadPoolExecutor(1), logging.getLogger("grader")
SCALE = torch.tensor([1.0])

def score(response):
    LOG.debug("%s", CLIENT.timeout)
    hidden = POOL.submit(MODEL, torch.tensor([list(response.encode())])).result().last_hidden_state
    return (SCALE * hidden.abs().sum()).item()
"""


def test_a_modules_model_and_clients_are_imported_beside_a_copy_of_its_changed_values(tmp_path, monkeypatch):
    (tmp_path / "grader_with_model.py").write_text(GRADER)
    monkeypatch.syspath_prepend(tmp_path)
    grader = importlib.import_module("grader_with_model")
    before, value = identity(grader.score), grader.score("abc")
    assert identity(grader.score) == before
    grader.SCALE[0] = 2.0
    assert identity(grader.score) != before
    assert elsewhere(grader.score, tmp_path) == (pytest.approx(2 * value, rel=1e-5), [])
    assert (tmp_path / "score.pickle").stat().st_size < 20_000

    before = identity(grader.score)
    grader.MODEL.norm.weight.data += 1
    assert identity(grader.score) != before
    with pytest.raises(subprocess.CalledProcessError):
        elsewhere(grader.score, tmp_path)
