"""What `check` makes of vLLM's answer. `tests/emulated/test_check.py` asks the real one."""

import json

import pytest

from executor.startup.checks.submitting import ask_vllm
from libra.core.errors import UserError
from tests.unit.executor.startup.test_fast_rollouts import WEIGHTS, on_gpu
from tests.unit.executor.startup.test_speculation import extra


def asked(monkeypatch, folder, script, *sets):
    python = folder / "python"
    python.write_text(f'#!/bin/sh\nprintf %s "$3" > {folder}/question\n{script}\n')
    python.chmod(0o755)
    return ask_vllm(on_gpu(monkeypatch, folder, "0.26.0", f"executor.engines.python={python}", *sets))


def answering(refusal):
    return f"echo a greeting; printf '%s\\n' '{json.dumps({'refusal': refusal})}'; echo a farewell"


def test_vllm_gets_the_engines_command_and_that_command_without_each_setting(monkeypatch, tmp_path):
    (verdict,) = asked(monkeypatch, tmp_path, answering(None), WEIGHTS, extra("--seed-offset", "1"))
    assert verdict.word == "ok"
    question = json.loads((tmp_path / "question").read_text())
    (engine,) = question["engines"]
    whole, without = (
        " ".join(engine["argv"]),
        {key: " ".join(each) for key, each in engine["without"].items()},
    )
    assert without[WEIGHTS.removesuffix("=fp8")] == whole.replace(" --quantization fp8_per_channel", "")
    assert without["executor.engines.extra_args"] == whole.removesuffix(" --seed-offset 1") != whole
    assert question["gpu"]["capability"] == [9, 0]


@pytest.mark.parametrize(
    ("causes", "said"),
    [
        (["a", "b"], r"^a or b: vllm 0.26.0 refuses this \(too large\); change one of them$"),
        (
            ["the model"],
            r"^executor.model_path: vllm 0.26.0 cannot serve .* \(too large\); use another model",
        ),
    ],
)
def test_a_refusal_is_one_line_with_libras_keys(monkeypatch, tmp_path, causes, said):
    with pytest.raises(UserError, match=said):
        asked(monkeypatch, tmp_path, answering({"error": "Value error, too\nlarge.", "causes": causes}))


@pytest.mark.parametrize(
    ("script", "said"),
    [
        ("echo it broke >&2; exit 1", "(it broke)"),
        (answering({"error": "no such device", "causes": []}), "(no such device)"),
        (answering({"error": "ImportError: libcuda.so.1", "causes": ["a"]}), "libcuda"),
    ],
)
def test_what_may_be_this_hosts_fault_only_warns(monkeypatch, tmp_path, script, said):
    (verdict,) = asked(monkeypatch, tmp_path, script)
    assert (verdict.word, said in verdict.found) == ("warning", True)
