"""`executor.train` takes TRL's names and objects, and honours or refuses each. tests/real has TRL as the oracle."""

import dataclasses
import enum
import json
import re
import sys
from unittest import mock

import numpy as np
import pytest

import executor
from executor.api import train as _train
from executor.cli.resuming import check_folder
from executor.config import resolve_for_executor
from executor.engines.http.wire import _sampling
from executor.engines.serving import request_for
from executor.startup.checks.algorithm import check_loss, try_plugins
from executor.tasks.episodes import Episode, EpisodeStore, TokenSequence
from executor.trainer.algorithms.advantages import load_estimator
from executor.trainer.batch import Sample, TrainBatch, divisor_of, parts_of, plan_of
from libra.config.document import apply_sets, load_document
from libra.config.executor.trainer import GrpoConfig, OptimizerConfig, TrainerConfig
from libra.config.trl import LORA, MODIFIERS, ONLY, SETTINGS
from libra.config.unchecked import value_at
from libra.core.errors import UserError
from libra.job.resolve import resolve
from tests.support import fake_run

ROWS = [{"prompt": f"Say {n}."} for n in range(21)]


def score(completions):
    return [len(each) for each in completions]


@pytest.fixture
def written(tmp_path, monkeypatch):
    monkeypatch.setattr(_train, "_run", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    return lambda **given: load_document(
        executor.train(
            **{"model": "Qwen/Qwen3-0.6B", "train_dataset": ROWS, "reward_funcs": score} | given
        ).job
    )


def resolved(document):
    document.replace("hardware_config", "H100", "the test")
    return resolve_for_executor(document)


class Scheduler(enum.StrEnum):
    LINEAR, COSINE = "linear", "cosine"


@dataclasses.dataclass
class GRPOConfig:
    """As a version of TRL that has other defaults, a field that Libra does not know, and no `loss_type`."""

    output_dir: str | None = None
    beta: float = 0.04
    lr_scheduler_type: Scheduler = Scheduler.LINEAR
    gradient_checkpointing: bool = False
    newer: int = 1


@dataclasses.dataclass
class LoraConfig:
    r: int = 8
    lora_alpha: int = 8
    lora_dropout: float = 0.0
    target_modules: set | None = None
    use_dora: bool = False
    layers_to_transform: int | None = None


def test_a_script_of_trl_becomes_a_job_that_resolves(written, capsys):
    args = {
        "output_dir": "mine", "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, 
        "num_generations": 4, "steps_per_generation": 8, "num_train_epochs": 1.5, "warmup_ratio": 0.1,
        "lr_scheduler_type": "cosine",
        "loss_type": "dr_grpo", "max_completion_length": 100, "use_vllm": True, "save_strategy": "epoch",
    }  # fmt: skip
    lora = LoraConfig(r=4, lora_dropout=0.1, target_modules={"v_proj", "k_proj"})
    document = written(
        args=args, learning_rate=np.float64(2e-5), peft_config=lora, set={"executor": {"debug": True}}
    )
    job = resolved(document)
    experiment, own = job.experiment, job.private["executor"]
    # 21 prompts make 5 batches of 4, and each has 2 updates.
    assert (experiment.name, experiment.batch_size, experiment.total_steps) == ("mine", 16, 8)
    assert (own.trainer.grpo.mini_batches, own.trainer.grpo.fixed_length_tokens, own.debug) == (2, 100, True)
    adam = own.trainer.optimizer
    assert (adam.lr, adam.lr_warmup_steps, adam.lr_decay_steps, adam.beta2) == (2e-5, 2, 15, 0.999)
    assert dataclasses.astuple(experiment.trainer.lora) == (4, 8, ("k_proj", "v_proj"), "", 0.1)
    assert own.checkpoint.interval_steps == 5
    said = capsys.readouterr().out
    assert "TRL's defaults apply in place of Libra's: adam_beta2=0.999, no chat template" in said
    assert "no effect: use_vllm (Libra runs its own vLLM)" in said
    assert "16 updates, not 15" in said


def test_an_object_brings_the_defaults_of_its_own_version(written):
    @dataclasses.dataclass
    class Mine(GRPOConfig):
        system_prompt: str = ""

    tree = written(args=Mine("there", lr_scheduler_type=Scheduler.COSINE, system_prompt="Hi.")).tree
    grpo = tree["executor"]["trainer"]["grpo"]
    assert (grpo["kl_coef"], grpo["loss_aggregation"], grpo["kl_importance_weight"]) == (
        0.04,
        "sequence_mean",
        False,
    )
    assert (tree["name"], tree["executor"]["trainer"]["optimizer"]["lr_schedule"]) == ("there", "cosine")


CHANGED = {
    "max_steps": 4, "generation_batch_size": 16, "steps_per_generation": 2, "num_generations": 4, "epsilon_high": 0.3,
    "vllm_max_model_length": 999, "lr_scheduler_type": "cosine", "loss_type": "grpo", "scale_rewards": False,
    "importance_sampling_level": "sequence", "chat_template_kwargs": {"a": 1}, "eval_steps": 2, "save_steps": 2,
    "num_generations_eval": 2, "save_total_limit": 3, "report_to": ["tensorboard"], "per_device_train_batch_size": 16,
    "gradient_accumulation_steps": 2, "warmup_steps": 3, "max_completion_length": 9, "seed": 1, "top_k": 5,
}  # fmt: skip


@pytest.mark.parametrize("name", SETTINGS)
def test_each_setting_of_the_table_changes_its_key(written, name):
    base = {"eval_dataset": ROWS, "eval_strategy": "steps", "vllm_importance_sampling_mode": "token_truncate"}
    default, key = SETTINGS[name].default, SETTINGS[name].key
    value = (
        CHANGED[name]
        if name in CHANGED
        else (not default if isinstance(default, bool) else default / 2 + 0.01)
    )
    assert value_at(written(**base, **{name: value}), key) != value_at(written(**base), key)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        *(({name: 7}, f"{name}=7 is not supported") for name in ONLY),
        ({"learning_rte": 1e-5}, "learning_rte is no setting .* did you mean learning_rate"),
        ({"args": GRPOConfig(newer=2)}, "newer is no setting"),
        ({"args": LoraConfig()}, "args: is a LoraConfig"),
        ({"optim": "adafactor", "loss_type": "sapo"}, "loss_type='sapo' .* also .*optim='adafactor'"),
        ({"scale_rewards": "batch"}, "scale_rewards='batch'"),
        (
            {"loss_type": "bnpo", "gradient_accumulation_steps": 2},
            "loss_type='bnpo' averages each micro-batch",
        ),
        ({"num_generations": 3}, "num_generations=3 does not divide"),
        ({"num_generations": "8"}, "num_generations='8' must be a whole number"),
        ({"per_device_train_batch_size": 800}, "num_train_epochs=3.0 makes no step"),
        ({"model_init_kwargs": {"load_in_4bit": True}}, "has load_in_4bit"),
        ({"report_to": "wanbd"}, "report_to='wanbd'"),
        ({"reward_weights": [1, 2]}, "reward_weights: has 2 values"),
        ({"reward_funcs": "owner/reward-model"}, "is a reward model"),
        ({"callbacks": [object()]}, "callbacks: is not supported"),
        ({"data": ROWS}, "train_dataset: is another name for data"),
        ({"model": LoraConfig()}, "model: is LoraConfig.*; give a hub id"),
        ({"peft_config": LoraConfig(use_dora=True)}, "use_dora=True is not supported"),
        ({"peft_config": LoraConfig(layers_to_transform=0)}, "layers_to_transform=0 is not supported"),
        ({"peft_config": {"target_modules": ".*_proj"}}, "is a pattern"),
        ({"set": {"trainer.lora": LoraConfig()}}, "trainer.lora: .* pass a LoraConfig as peft_config="),
    ],
)
def test_what_libra_lacks_is_refused_by_name_before_anything_is_written(written, tmp_path, given, said):
    with pytest.raises(UserError, match=said):
        written(**given)
    assert not list(tmp_path.iterdir())


def test_truncated_sampling_reaches_the_engine_and_needs_an_uncorrected_loss(written, tmp_path):
    own = resolved(written(top_p=0.9, top_k=20, per_device_train_batch_size=2, num_processes=4)).private[
        "executor"
    ]
    store = EpisodeStore(own.sampling, max_model_len=64, seed=0, stop_token_ids=())
    store.add(Episode(0, 0, 0, None, sequence=TokenSequence([1])))
    sent = _sampling(request_for(store.prompt_of(0), "turn"))
    assert (sent["top_p"], sent["top_k"], own.trainer.grpo.importance_cap) == (0.9, 20, None)
    sets = "executor.sampling.top_k=20", "executor.trainer.grpo={convention: trl, importance_cap: null}"
    assert fake_run.plan_of(tmp_path, *sets).config.sampling.top_k == 20
    with pytest.raises(UserError, match="top_k: 20 truncates the distribution"):
        fake_run.plan_of(tmp_path, sets[0])


def test_a_finished_model_is_pushed_also_from_a_folder_that_holds_other_files(
    written, tmp_path, monkeypatch, capsys
):
    api = mock.Mock(**{"create_repo.return_value.repo_id": "me/mine"})
    monkeypatch.setitem(sys.modules, "huggingface_hub", mock.Mock(HfApi=lambda token: api))
    monkeypatch.setattr(_train.TrainedRun, "is_finished", True)
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/train.log").touch()
    written(output_dir="mine", push_to_hub=True, hub_private_repo=True)
    api.create_repo.assert_called_once_with("mine", private=True, exist_ok=True)
    api.upload_folder.assert_called_once_with(
        repo_id="me/mine", folder_path=tmp_path / "mine/run/final", revision=None
    )
    api.upload_folder.side_effect = OSError("no network")
    written(output_dir="mine", push_to_hub=True)
    assert "was not uploaded to me/mine (no network)" in capsys.readouterr().out


def test_no_setting_has_two_places_in_the_table():
    assert len({*SETTINGS, *MODIFIERS, *ONLY, *LORA}) == len(SETTINGS) + len(MODIFIERS) + len(ONLY) + len(
        LORA
    )


def test_an_estimator_may_be_a_function_and_keeps_what_it_declares(written):
    offset = 2.0

    def shifted(rewards):
        return rewards - offset

    shifted.needs_whole_batch = True
    settings = {"trainer.lora.target_modules": {"v_proj", "q_proj"}}
    document = written(advantage=shifted, set=settings)
    name = resolved(document).private["executor"].trainer.grpo.advantage
    function, traits = load_estimator(str(document.directory / name))
    assert function(rewards=np.array([3.0]), lengths=None, group_ids=None).tolist() == [1.0]
    assert traits.needs_whole_batch
    assert document.tree["trainer"]["lora"]["target_modules"] == ["q_proj", "v_proj"]


@pytest.mark.parametrize(
    ("setting", "key"),
    [
        ("learning_rate=0.1", "executor.trainer.optimizer.lr"),
        ("trainer.optimizer.lr=0.1", "executor.trainer.optimizer.lr"),
        ("executor.trainer.learning_rate=0.1", "executor.trainer.optimizer.lr"),
        ("num_generations=8", "n_samples"),
        ("executor.max_completion_length=64", "executor.sampling.max_new_tokens"),
        ("beta=0.04", "executor.trainer.grpo.kl_coef"),
        ("kl_loss_coef=0.04", "executor.trainer.grpo.kl_coef"),
        ("trainer.lora.r=8", "rank"),
        ("total_step=8", "total_steps"),
    ],
)
@pytest.mark.parametrize("reader", [resolve_for_executor, lambda document: resolve(document, {})])
def test_an_unknown_key_suggests_the_right_one(tmp_path, setting, key, reader):
    with pytest.raises(UserError, match=rf"unknown key; did you mean {re.escape(key)}\?"):
        reader(fake_run.document(tmp_path, setting))


def test_dotted_keys_in_a_file_stand_for_sections(tmp_path):
    path = tmp_path / "job.yaml"
    path.write_text(
        "executor.trainer.optimizer.lr: 1e-5\nexecutor:\n  sampling.stop: [a.b]\n  chat_template_kwargs: {a.b: 1}\n"
        "sweep: {axes: {trainer.fsdp: [true]}}\n"
    )
    document = load_document(path)
    own = {
        "sampling": {"stop": ["a.b"]},
        "chat_template_kwargs": {"a.b": 1},
        "trainer": {"optimizer": {"lr": 1e-5}},
    }
    assert document.tree == {"executor": own, "sweep": {"axes": {"trainer.fsdp": [True]}}}
    assert document.origin(("executor", "sampling", "stop")) == f"{path}:3"
    apply_sets(document, ["executor.trainer.optimizer.lr=2"])
    assert value_at(document, "executor.trainer.optimizer.lr") == 2
    for text, said in (
        ("trainer: {fsdp: true}\ntrainer.fsdp: true\n", "given twice"),
        ("trainer: 3\ntrainer.fsdp: true\n", "inside a key that is empty or has a value"),
    ):
        path.write_text(text)
        with pytest.raises(UserError, match=f"job.yaml:2: trainer.fsdp is {said}"):
            load_document(path)


def test_only_the_same_job_gets_a_finished_run_back(tmp_path, monkeypatch):
    def plan(bonus=0, text="Hello.", steps=2):
        (tmp_path / "rows.jsonl").write_text(json.dumps({"prompt": text}))
        (tmp_path / "mine.py").write_text(f"def score(response): return len(response) + {bonus}")
        environment = {"kind": "dataset", "data_path": "rows.jsonl", "reward_function": "mine.py:score"}
        return fake_run.plan_with(tmp_path, environment, f"total_steps={steps}")

    def again(**changes):
        monkeypatch.setattr(_train, "_run", lambda _, root: check_folder(plan(**changes), root, fresh=False))
        return executor.train("Qwen/Qwen3-0.6B", ROWS, score, out=tmp_path / "run")

    fake_run.run_fake(tmp_path, given=plan())
    assert list(again().steps.index) == [1, 2]
    for changes, other in (
        ({"bonus": 10}, "another reward score"),
        ({"text": "Hi."}, "other data"),
        ({"steps": 1}, "total"),
    ):
        with pytest.raises(UserError, match=f"this run is finished, with {other}"):
            again(**changes)


def test_the_learning_rate_falls_to_its_floor():
    def rates(**settings):
        return [
            OptimizerConfig(lr=8, lr_warmup_steps=2, lr_decay_steps=6, **settings).lr_at(n)
            for n in range(1, 9)
        ]

    assert rates(lr_schedule="linear") == [4, 8, 8, 6, 4, 2, 0, 0]
    assert rates(lr_schedule="cosine", min_lr=4) == pytest.approx([4, 8, 8, 6 + 2**0.5, 6, 6 - 2**0.5, 4, 4])
    with pytest.raises(ValueError, match="lr_schedule is constant"):
        rates()


@pytest.mark.parametrize(
    "settings",
    [
        {"convention": "trl", "loss_aggregation": "token_mean"},
        {"convention": "trl", "kl_coef": 0.1},
        {"convention": "trl", "fixed_length_tokens": 9},
        {"fixed_length_tokens": 9},
    ],
)
def test_streamed_groups_get_the_weights_of_the_whole_batch(settings):
    config = TrainerConfig(grpo=GrpoConfig(**settings))
    samples = [
        Sample(
            n,
            n // 3,
            np.zeros(n + 2, np.int32),
            np.arange(n + 2) > 0,
            np.zeros(n + 2),
            float(n % 3 * (n > 2)),
        )
        for n in range(9)
    ]
    (whole,) = parts_of(plan_of(TrainBatch(tuple(samples)), config), config.grpo)
    piece, by = plan_of(TrainBatch(tuple(samples[6:])), config), config.grpo.loss_aggregation
    assert piece.weights * divisor_of(piece, by) / divisor_of(whole, by) == pytest.approx(whole.weights[-3:])
    assert len(whole.samples) == (9 if "kl_coef" in settings else 6)


PLUGINS = """
def centred(rewards): return rewards - rewards.mean()
def too_few(rewards): return rewards[1:]
def plain(logprobs, advantages): return -advantages * logprobs
def mean(logprobs, advantages): return -(advantages * logprobs).mean()
def misnamed(log_prob): ...
"""


@pytest.mark.parametrize(
    ("key", "name", "said"),
    [
        ("advantage", "centred", r"ok: .*centred ran on 2 groups of 4"),
        ("advantage", "too_few", r"error: .*mine.py:too_few returned .* one finite number for each"),
        ("loss", "plain", r"warning: .*plain gave the same gradient as the default loss, because"),
        ("loss", "mean", r"error: .*mine.py:mean returned shape \[\]"),
        ("loss", "misnamed", r"error: .*cannot be called .*log_prob"),
    ],
)
def test_check_runs_plug_ins_on_a_small_batch(tmp_path, key, name, said):
    if key == "loss":
        pytest.importorskip("torch")
    (tmp_path / "mine.py").write_text(PLUGINS)
    plan = fake_run.plan_of(tmp_path)
    grpo = GrpoConfig(**{key: f"{tmp_path}/mine.py:{name}"})
    try:
        (found,) = try_plugins(
            dataclasses.replace(plan, trainer=dataclasses.replace(plan.trainer, grpo=grpo))
        )
    except UserError as error:
        found = f"error: {error}"
    assert re.search(said, str(found))


@pytest.mark.parametrize("loss", ["gspo", "cispo"])
def test_check_says_when_a_loss_cannot_differ_from_the_default(tmp_path, loss):
    chosen = f"executor.trainer.grpo.loss={loss}"
    assert "every ratio is 1" in check_loss(fake_run.plan_of(tmp_path, chosen))[0].found
    assert check_loss(fake_run.plan_of(tmp_path, chosen, "trainer.mini_batches=2")) == []
