"""A job starts from the function that a loaded model computes. transformers and peft read its files as the oracle."""

import shutil
from pathlib import Path

import pytest

import executor
from executor.api import train as _train
from executor.startup.model_source import ModelSource
from executor.startup.start_adapter import check_adapter
from executor.testing.tiny_model import make_tiny_model
from executor.trainer.models.shape import read_shape
from libra.config.document import load_document
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.job.loading.adapter import read_adapter

torch = peft = transformers = None
TEMPLATE = "{% for m in messages %}[{{ m.role }}] {{ m.content }}{% endfor %}"


@pytest.fixture(scope="module", autouse=True)
def _libraries():
    """Their imports take ten seconds, which every process that collects this file would pay."""
    global torch, peft, transformers
    torch, peft, transformers = map(pytest.importorskip, ("torch", "peft", "transformers"))


@pytest.fixture
def tiny(tmp_path):
    return make_tiny_model(tmp_path / "tiny", tied=True)


@pytest.fixture
def written(tmp_path, monkeypatch):
    monkeypatch.setattr(_train, "_run", lambda *_: None)
    return lambda model, **given: load_document(
        executor.train(model, ["Say it."], "mine:score", out=tmp_path / "runs/mine", **given).job
    )


def loaded(folder, **options):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, **options)


def with_lora(model, **fields):
    return peft.get_peft_model(model, peft.LoraConfig(**{"r": 4, "task_type": "CAUSAL_LM"} | fields))


def disturbed(model):
    with torch.no_grad():
        for weight in model.parameters():
            weight += 0.1 * torch.randn_like(weight) * weight.requires_grad
    return model


def logits(model):
    with torch.no_grad():
        return model.eval()(input_ids=torch.tensor([[5, 77, 260, 3, 400]])).logits


def start_of(document):
    """Return the job's first model, after the checks of a run."""
    folder = Path(value_at(document, "executor.model_path"))
    shape, model = read_shape(folder), loaded(folder)
    assert model.config.architectures == [type(model).__name__]
    if adapter := value_at(document, "trainer.lora.adapter_path"):
        stored, lora = read_adapter(Path(adapter)).lora, document.tree["trainer"]["lora"]
        assert (lora["rank"], lora["alpha"], {*lora["target_modules"]}) == (
            stored.rank,
            stored.alpha,
            {*stored.target_modules},
        )
        check_adapter(stored, ModelSource(folder), shape)
        model = peft.PeftModel.from_pretrained(model, adapter)
    return model


def resized(model):
    model.resize_token_embeddings(520, mean_resizing=False)
    return model


def untied(model):
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach() * 2)
    return model


def of_a_subclass(model):
    model.__class__ = type("Mine", (type(model),), {"__module__": __name__})
    return model


def by_transformers(model):
    model.add_adapter(peft.LoraConfig(r=2, target_modules=["o_proj"]))
    return disturbed(model)


def under_another_name(model):
    model = with_lora(model)
    model.add_adapter("second", peft.LoraConfig(r=2, target_modules=["up_proj"]))
    model.set_adapter("second")
    return disturbed(model)


CHANGES = {
    "as loaded": lambda model: model,
    "weights": disturbed,
    "resized": resized,
    "untied": untied,
    "subclass": of_a_subclass,
    "new adapter": with_lora,
    "trained adapter": lambda model: disturbed(with_lora(disturbed(model), target_modules="all-linear")),
    "rslora by pattern": lambda model: disturbed(
        with_lora(model, use_rslora=True, target_modules=r".*\.k_proj")
    ),
    "pissa": lambda model: with_lora(model, init_lora_weights="pissa"),
    "resized with adapter": lambda model: disturbed(with_lora(resized(model))),
    "by transformers": by_transformers,
    "another name": under_another_name,
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_job_starts_from_the_models_function(written, tiny, change):
    model = CHANGES[change](loaded(tiny))
    before = logits(model)
    document = written(model)
    torch.testing.assert_close(logits(start_of(document)), before)
    assert torch.equal(logits(model), before)
    has_adapter = any("lora" in name for name, _ in model.named_parameters())
    assert (value_at(document, "trainer.lora") is not None) == has_adapter


def test_a_mixture_of_experts_in_bfloat16_keeps_the_layout_of_its_files(written, tmp_path):
    model = disturbed(loaded(make_tiny_model(tmp_path / "moe", num_experts=4), dtype=torch.bfloat16))
    assert torch.equal(logits(start_of(written(model))), logits(model))


@pytest.mark.parametrize("by_name", [True, False])
def test_the_job_has_the_callers_tokenizer(written, tiny, by_name):
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    tokenizer.pad_token, tokenizer.padding_side = tokenizer.eos_token, "left"
    assert value_at(written(tiny, processing_class=tokenizer), "executor.model_path") == str(tiny)
    tokenizer.chat_template = TEMPLATE
    tokenizer.add_tokens(["<answer>"])
    document = written(tiny if by_name else loaded(tiny), processing_class=tokenizer)
    saved = transformers.AutoTokenizer.from_pretrained(value_at(document, "executor.model_path"))
    chat = [{"role": "user", "content": "<answer> 4"}]
    assert saved.apply_chat_template(chat) == tokenizer.apply_chat_template(chat)
    assert torch.equal(logits(start_of(document)), logits(loaded(tiny)))


def test_the_same_script_names_the_same_model_and_another_weight_another(written, tiny):
    first, second = (written(with_lora(loaded(tiny))).tree for _ in range(2))
    assert first == second
    model = with_lora(loaded(tiny))
    model.get_input_embeddings().weight[0, 0] += 1e-3
    other = value_at(written(model), "executor.model_path")
    assert other != first["executor"]["model_path"]
    assert list(Path(other).parent.glob("model-*")) == [Path(other)]


def test_peft_chooses_the_layers_of_a_config(written, tiny, capsys):
    for targets, expected in ((["q_proj,", "v_proj"], ["v_proj"]), (r".*mlp\.up_proj", ["up_proj"])):
        document = written(tiny, peft_config=peft.LoraConfig(target_modules=targets))
        assert value_at(document, "trainer.lora.target_modules") == expected
    assert "['q_proj,'] match no layer" in capsys.readouterr().out


def hooked(model):
    model.model.norm.register_forward_hook(lambda module, inputs, output: 2 * output)
    return model


def merged(model):
    model = disturbed(with_lora(model))
    model.merge_adapter()
    return model


def reloaded(model):
    return with_lora(model).requires_grad_(False)


def with_trained_norm(model):
    model = with_lora(model)
    model.get_base_model().model.norm.requires_grad_(True)
    return model


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (hooked, "log-probs differ .* add no hook"),
        (lambda model: model.model, "generates no text; load it with AutoModelForCausalLM"),
        (lambda model: model.to("meta"), "not in memory"),
        (lambda model: model.requires_grad_(False), "is frozen"),
        (merged, "unmerge_adapter"),
        (reloaded, "is_trainable=True"),
        (with_trained_norm, "but not model.norm.weight"),
        (lambda model: with_lora(model, use_dora=True), "use_dora=True.*merge_and_unload"),
        (lambda model: with_lora(model, modules_to_save=["norm"]), "modules_to_save"),
        (lambda model: with_lora(model, layers_to_transform=[0]), "in only some layers"),
        (lambda model: peft.get_peft_model(model, peft.IA3Config()), "IA3Config"),
    ],
)
def test_a_model_that_would_train_otherwise_is_refused(written, tiny, tmp_path, change, said):
    with pytest.raises(UserError, match=f"model: .*{said}"):
        written(change(loaded(tiny)))
    assert list(tmp_path.iterdir()) == [tiny]


def test_the_fix_for_a_variant_of_lora_keeps_the_function(written, tiny):
    model = disturbed(with_lora(loaded(tiny), use_dora=True))
    before = logits(model)
    document = written(model.merge_and_unload(), peft_config=peft.LoraConfig(r=4))
    torch.testing.assert_close(logits(start_of(document)), before, atol=1e-4, rtol=1e-4)


def test_a_config_beside_an_adapter_must_be_its_own(written, tiny):
    assert (
        written(with_lora(loaded(tiny)), peft_config=peft.LoraConfig(r=4)).tree["trainer"]["lora"]["rank"]
        == 4
    )
    with pytest.raises(UserError, match="has another adapter already"):
        written(with_lora(loaded(tiny)), peft_config=peft.LoraConfig(r=2))


@pytest.mark.parametrize("wrap", [with_lora, lambda model: model])
def test_the_model_gets_the_final_weights_and_the_same_call_means_the_same_run(
    written, tiny, tmp_path, monkeypatch, wrap
):
    trained, root = disturbed(wrap(loaded(tiny))), tmp_path / "runs/mine"

    def finish(*_):
        shutil.rmtree(root, ignore_errors=True)
        trained.save_pretrained(root / ("final/adapter" if wrap is with_lora else "final"))
        (root / "run.json").write_text('{"config_sha256": "", "config": {}}')

    monkeypatch.setattr(_train, "_run", finish)
    monkeypatch.setattr(_train.TrainedRun, "is_finished", True)
    model = wrap(loaded(tiny))
    first = written(model).tree
    assert torch.equal(logits(model), logits(trained))
    assert written(model).tree == first
    assert written(model, fresh=True).tree != first
