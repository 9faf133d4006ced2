"""The FSDP backend on real ranks, against one unpacked process of transformers and peft."""

import functools
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from executor.cli.main import main
from executor.trainer.models.shape import read_shape
from executor.trainer.spec import running_layout
from libra.core.errors import UserError
from libra.cost.hardware import GIB
from libra.cost.training.memory import train_memory
from tests.support.fsdp_ranks import resume, spec_of
from tests.support.plain_grpo import (
    Plain,
    assert_close_weights,
    assert_equal_tensors,
    assert_same_figures,
    batch_of,
)
from tests.support.stored import unpack, versions_with
from tests.support.tiny_families import FAMILIES, loader, make_family

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]


def cases(*names):
    return pytest.mark.parametrize("case", names)


SAMPLE = ["qwen3-full", "qwen3_5-full", "gemma4-lora"]
ROUNDED = ["qwen3-bfloat16", "qwen3-bfloat16_lora"]
EXACT = [f"{name}-{variant}" for name in FAMILIES for variant in ("full", "lora")]
EXACT += ["qwen3-mini_batches", "qwen3-streamed", "qwen3-gspo", "gpt_oss-colocated"]


@pytest.fixture(scope="module")
def root(tmp_path_factory, request):
    root = tmp_path_factory.mktemp("fsdp")
    given = [
        getattr(item, "callspec", None) for item in request.session.items if item.module is request.module
    ]
    chosen = {each.params["case"] for each in given if each and "case" in each.params}
    env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.support.fsdp_ranks", root, *sorted(chosen)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    return root


def found_in(root, case, ranks=2):
    import torch

    return torch.load(root / case / f"found-{ranks}.pt", weights_only=False)


@functools.cache
def oracle(root, case):
    """Three plain steps from the same start. `history` has each optimizer step's gradients."""
    import peft

    family, config = case.split("-")[0], spec_of(root, case).config
    options = {"attn_implementation": "eager", "experts_implementation": "eager"}
    model, reference = (loader(family).from_pretrained(root / family, **options) for _ in range(2))
    if config.lora:
        model = peft.PeftModel.from_pretrained(
            model, root / case / "start", is_trainable=True
        ).base_model.model
    plain = Plain(root / family, config.grpo, model=model.float(), reference=reference)
    plain.figures = [plain.step(batch_of(version)) for version in (1, 2, 3)]
    return plain


def relative_error(found, wanted):
    assert found.keys() == wanted.keys()
    error = sum((found[name].float() - wanted[name]).square().sum() for name in wanted)
    return float(error / sum(each.square().sum() for each in wanted.values())) ** 0.5


@cases(*SAMPLE, "gpt_oss-colocated", "glm4_moe-full")
def test_a_handover_gathers_the_exact_weights_within_half_a_bucket_unless_they_are_converted(root, case):
    found = found_in(root, case)["gathering"]
    assert found["is_exact"]
    assert (found["pieces"] <= 0.5) == (case != "glm4_moe-full")


@cases(*EXACT)
def test_gradients_and_figures_equal_those_of_one_unpacked_process(root, case):
    found, plain = found_in(root, case), oracle(root, case)
    errors = [relative_error(*pair) for pair in zip(found["gradients"], plain.history, strict=True)]
    print(case, "gradient errors", errors)
    assert errors[0] < 2e-5
    assert max(errors) < 1e-3  # Adam magnifies the rounding of gradients near zero.
    assert_same_figures(found["results"][0], plain.figures[0])
    assert found["results"][2].kl == pytest.approx(plain.figures[2]["kl"], rel=1e-2)
    np.testing.assert_allclose(found["logprobs"][0][1:], plain.logprobs(batch_of(9).samples[0]), atol=1e-3)
    assert bool(found["notes"]) == case.startswith("qwen3_5"), (
        "only recurrent layers leak across a packed row"
    )


@cases("qwen3-full")
def test_both_backends_give_the_same_weights_after_three_steps(root, case):
    found, megatron = found_in(root, case), found_in(root, case, "megatron")
    gaps = [float((found["weights"][name] - each).abs().max()) for name, each in megatron["weights"].items()]
    print("largest difference of a weight", max(gaps))
    assert_close_weights(found["weights"], megatron["weights"])
    assert relative_error(found["weights"], found["start"]) > 1e-3
    for own, other in zip(found["results"], megatron["results"], strict=True):
        assert_same_figures(
            own, {name: getattr(other, name) for name in ("loss", "kl", "grad_norm", "entropy")}
        )


@cases(*ROUNDED)
def test_bfloat16_passes_update_float32_weights(root, case):
    import torch

    found = found_in(root, case)
    assert relative_error(found["gradients"][0], oracle(root, case).history[0]) < 0.1
    assert {each.dtype for each in found["gradients"][0].values()} == {torch.float32}
    assert {each.dtype for each in found["weights"].values()} == {torch.bfloat16}
    assert not found["notes"]


@cases(*EXACT)
def test_one_and_three_ranks_resume_the_checkpoint_of_two(root, case):
    found = found_in(root, case)
    moved = {name: found["weights"][name] - start for name, start in found["start"].items()}
    for ranks in (1, 3):
        resumed = found_in(root, case, ranks)
        assert (
            relative_error({name: resumed[name] - start for name, start in found["start"].items()}, moved)
            < 1e-3
        )


@cases(*EXACT)
def test_the_final_model_loads_in_transformers_and_its_adapter_in_peft(root, case):
    import peft

    family, plain, sample = case.split("-")[0], oracle(root, case), batch_of(9).samples[0]
    merged, report = loader(family).from_pretrained(root / case / "final", output_loading_info=True)
    assert not any(report.values())
    models = [merged]
    if case.endswith("lora"):
        base = loader(family).from_pretrained(root / family)
        models.append(peft.PeftModel.from_pretrained(base, root / case / "final" / "adapter"))
    for model in models:
        table, targets = plain.all_logprobs(model, sample)
        found = table.detach().gather(1, targets[:, None])[:, 0]
        np.testing.assert_allclose(found, found_in(root, case)["logprobs"][0][1:], atol=2e-4)


@cases(*ROUNDED, *EXACT)
def test_the_simulator_counts_the_bytes_that_the_ranks_hold(root, case):
    spec = spec_of(root, case)
    model = read_shape(spec.model_path, fsdp=True).modelled.with_lora(spec.config.lora)
    memory, measured = train_memory(model, running_layout(spec.config)), found_in(root, case)["bytes"]
    modelled = {kind: 2 * GIB * getattr(memory, f"{kind}_gib") for kind in measured}
    print(case, "modelled / measured", {kind: round(modelled[kind] / measured[kind], 4) for kind in measured})
    assert modelled == pytest.approx(measured, rel=0.02)


@cases(*SAMPLE)
def test_export_writes_a_checkpoint_as_the_run_would(root, case, tmp_path):
    import torch.distributed as dist
    from safetensors.torch import load_file

    (tmp_path / "step").mkdir()
    (tmp_path / "step" / "trainer").symlink_to(root / case / "checkpoint")
    assert main(["export", str(tmp_path / "step"), "--out", str(tmp_path / "out")]) == 0
    assert not dist.is_initialized()
    for file in ["model.safetensors", *["adapter/adapter_model.safetensors"] * case.endswith("lora")]:
        assert_equal_tensors(load_file(tmp_path / "out" / file), load_file(root / case / "second" / file))
    assert json.loads((root / case / "checkpoint" / "trainer.json").read_text())["format_version"] == 4


@pytest.fixture
def alone():
    """This process as the only rank."""
    import torch.distributed as dist

    from executor.trainer.fsdp.backend import init_ranks

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_ranks(None, 120.0)
    dist.destroy_process_group()


@pytest.mark.parametrize("version", versions_with("fsdp"))
@pytest.mark.parametrize("stored", ["qwen3-full", "qwen3-lora"])
def test_a_stored_checkpoint_of_two_ranks_takes_its_third_step_on_one(tmp_path, alone, version, stored):
    from safetensors.torch import load_file

    unpack(version, "fsdp", tmp_path)
    weights = resume(tmp_path, stored, alone)
    assert_close_weights(weights, load_file(tmp_path / stored / "third.safetensors"))


OWN_CODE = """
from pathlib import Path
from transformers import MistralConfig, MistralForCausalLM
Path({mark!r}).touch()
class OwnConfig(MistralConfig):
    model_type = "own"
class OwnForCausalLM(MistralForCausalLM):
    config_class = OwnConfig
"""


def test_a_models_own_code_runs_only_on_request(tmp_path, alone, monkeypatch):
    from executor.trainer.loop.training import Trainer

    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    folder, mark, spec = (
        make_family("mistral", tmp_path / "own"),
        tmp_path / "ran",
        spec_of(tmp_path, "own-full", 1),
    )
    (folder / "own.py").write_text(OWN_CODE.format(mark=str(mark)))
    classes = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnForCausalLM"}
    own = {"model_type": "own", "architectures": ["OwnForCausalLM"], "auto_map": classes}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | own))
    with pytest.raises(UserError, match=r"set executor\.trainer\.trust_remote_code: true"):
        Trainer(spec, alone)
    assert not mark.exists()
    trainer = Trainer(replace(spec, config=replace(spec.config, trust_remote_code=True)), alone)
    assert trainer.step(batch_of(1), 1).updated
    assert mark.exists()
