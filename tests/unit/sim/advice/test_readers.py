"""Jobs as the three frameworks' files describe them, the changed files, and logs."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from libra.core.asynchrony import NO_AGE_LIMIT
from libra.core.errors import UserError
from libra.frameworks.job import Mode
from sim.advice.models import model_of
from sim.advice.preparing import prepare
from sim.advice.readers.logs import read_log
from sim.advice.readers.source import open_source, rewritten, shown
from sim.advice.request import Request, read_inputs
from sim.advice.steps import resolved_of
from tests.support.advice import assert_only_changes

FIXTURES = Path(__file__).parents[3] / "fixtures" / "advice"
FILES = ["verl.sh", "verl.yaml", "slime.sh", "nemo.yaml"]


def job_of(path, gpus=None, **sets):
    source = open_source(path, sets, gpus)
    return source.framework.read(source.settings)


def edited(tmp_path, name, *pairs):
    shutil.copytree(FIXTURES, tmp_path, dirs_exist_ok=True)
    text = (FIXTURES / name).read_text()
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in text
        text = text.replace(old, new)
    (tmp_path / name).write_text(text, newline="")
    return tmp_path / name


@pytest.mark.parametrize(
    ("name", "mini_batches", "steps", "gpus", "train_tp", "rollout_tp"),
    [
        ("verl.sh", 2, 300, 8, 1, 1),
        ("verl.yaml", 1, 0, 8, 4, 1),
        ("slime.sh", 2, 200, 8, 4, 8),
        ("nemo.yaml", 1, 0, 16, 8, 1),
    ],
)
def test_a_job_is_read(name, mini_batches, steps, gpus, train_tp, rollout_tp):
    job = job_of(FIXTURES / name)
    setup = job.deployment
    assert (job.batch_size, job.n_samples, job.max_new_tokens) == (64, 4, 2048)
    assert (job.mini_batches, job.total_steps, setup.mode) == (mini_batches, steps, Mode(True))
    assert (setup.num_gpus, setup.trainer.tp, setup.engines.tp) == (gpus, train_tp, rollout_tp)


@pytest.mark.parametrize("name", FILES)
def test_line_ends_comments_and_quotes_change_nothing(name, tmp_path):
    clean = job_of(FIXTURES / name)
    assert job_of(edited(tmp_path, name, "\n", "\r\n")) == clean
    assert job_of(edited(tmp_path, name, "\n", "\n# don't use trainer.nnodes=9 --colocate\n")) == clean
    before, value = {
        "verl.sh": ("n=", "4"),
        "slime.sh": ("prompt ", "4"),
        "verl.yaml": ("path: ", "Qwen/Qwen3-4B"),
    }.get(name, ("defaults: ", "nemo_base.yaml"))
    for quote in "'\"":
        assert job_of(edited(tmp_path, name, before + value, f"{before}{quote}{value}{quote}")) == clean


def test_a_comment_that_would_end_the_command_is_warned_of(tmp_path):
    path = edited(
        tmp_path, "verl.sh", "    trainer.nnodes=1", "    # trainer.nnodes=4 \\\n    trainer.nnodes=2"
    )
    assert job_of(path).deployment.num_gpus == 16
    assert "verl.sh:23, where a comment" in open_source(path, {}).warnings[0]


@pytest.mark.parametrize(
    ("new", "message", "name"),
    [
        (
            "prompts=$(wc -l < list)",
            r"verl.sh:4: \$\(wc -l < list\) needs execution.* --set prompts=VALUE",
            "prompts",
        ),
        ("prompts=$((2 * BATCH / 2))", "verl.sh:4: BATCH is not set.* --set BATCH=VALUE", "BATCH"),
        ("prompts=$1", "verl.sh:4: 1 is not set.* --set 1=VALUE", "1"),
    ],
)
def test_an_unknown_value_is_named_and_set_supplies_it(new, message, name, tmp_path):
    path = edited(tmp_path, "verl.sh", "prompts=16", new)
    with pytest.raises(UserError, match=message):
        job_of(path)
    assert job_of(path, **{name: "32"}).batch_size == 128


def test_gpus_stands_in_for_a_cluster_that_the_scheduler_gives(tmp_path):
    path = edited(tmp_path, "verl.sh", "nnodes=1", "nnodes=$SLURM_NNODES")
    assert job_of(path, gpus=8).deployment.num_gpus == 8


def test_set_switches_a_flag_of_slime_off():
    job = job_of(FIXTURES / "slime.sh", colocate="false", **{"rollout-num-gpus": "16"})
    assert (job.deployment.mode, job.deployment.num_gpus) == (Mode(False), 24)


def test_a_guess_is_reported_only_if_it_matters(tmp_path):
    probes = "dev=$(probe && echo npu || echo gpu)\n[ $dev = npu ] && prompts=4\nif which x; then y=1; fi"
    source = open_source(edited(tmp_path, "verl.sh", "engine_tp=1", f"engine_tp=1\n{probes}"), {})
    assert source.framework.read(source.settings).batch_size == 64
    assert [note.split()[0] for note in source.notes] == ["`probe`"]


def test_the_last_hydra_override_counts_and_a_misspelt_set_is_refused(tmp_path):
    path = edited(
        tmp_path, "verl.sh", '"$@"', '++trainer.nnodes=2 +data.x=1 ~actor_rollout_ref.rollout.n "$@"'
    )
    assert (job_of(path).deployment.num_gpus, job_of(path).n_samples) == (16, 1)
    with pytest.raises(UserError, match=r"did you mean trainer\.nnodes"):
        job_of(path, **{"trainer.nodes": "4"})


@pytest.mark.parametrize(
    ("name", "key"),
    [
        *(
            ("verl.sh", key)
            for key in ("data.train_batch_size", "actor_rollout_ref.rollout.n", "trainer.nnodes")
        ),
        *(("verl.sh", key) for key in ("data.max_response_length", "trainer.total_training_steps")),
        *(("slime.sh", key) for key in ("rollout-batch-size", "num-layers", "rollout-num-gpus-per-engine")),
        *(("nemo.yaml", key) for key in ("grpo.num_prompts_per_step", "policy.max_total_sequence_length")),
    ],
)
def test_absurd_sizes_are_refused(name, key):
    with pytest.raises(UserError, match=f"{key}: 1000000000 exceeds the limit"):
        job_of(FIXTURES / name, **{key: "1000000000"})


@pytest.mark.parametrize(
    ("inline", "dotted"),
    [
        ("+{V}={{method:ngram,num_speculative_tokens:3}}", "+{V}.method=ngram +{V}.num_speculative_tokens=3"),
        (
            """+{V}="{{"method": "ngram", "num_speculative_tokens": 2}}\"""",
            "+{V}.method=ngram +{V}.num_speculative_tokens=2",
        ),
        (
            "trainer={{nnodes: 2, n_gpus_per_node: 4,}}",
            "trainer.nnodes=2 trainer.n_gpus_per_node=4",
        ),
        (
            "{A}={{rollout:{{n:8}},model:{{target_modules:[a,b],lora_rank:16}}}}",
            "{A}.rollout.n=8 {A}.model.lora_rank=16 {A}.model.target_modules=[a,b]",
        ),
        ("data={{train_batch_size:${{trainer.n_gpus_per_node}}}}", "data.train_batch_size=8"),
    ],
)
def test_a_hydra_dictionary_means_its_dotted_keys(inline, dotted, tmp_path):
    names = {"A": "actor_rollout_ref", "V": "actor_rollout_ref.rollout.engine_kwargs.vllm.speculative_config"}
    wanted = job_of(edited(tmp_path, "verl.sh", '"$@"', dotted.format(**names)))
    assert wanted != job_of(FIXTURES / "verl.sh")
    assert job_of(edited(tmp_path, "verl.sh", '"$@"', f"'{inline.format(**names)}'")) == wanted
    assert job_of(FIXTURES / "verl.sh", **dict([inline.format(**names).split("=")])) == wanted


def test_a_member_of_a_dictionary_is_changed_and_its_section_removed(tmp_path):
    section = "actor_rollout_ref.rollout"
    path = edited(tmp_path, "verl.sh", '"$@"', f"'{section}={{n:8,gpu_memory_utilization:0.4}}'")
    given = job_of(path).deployment
    assert_round_trip(
        path, replace(given, engines=replace(given.engines, memory_share=0.7)), tmp_path / "out"
    )
    assert job_of(edited(tmp_path, "verl.sh", '"$@"', f"~{section}")).n_samples == 1


def test_circles_in_yaml_are_refused(tmp_path):
    with pytest.raises(UserError, match="circular"):
        job_of(edited(tmp_path, "nemo.yaml", "nemo_base.yaml", "nemo.yaml"))
    with pytest.raises(UserError, match="refers to itself"):
        job_of(edited(tmp_path, "nemo.yaml", "2048", "${policy.generation.max_new_tokens}"))


def assert_round_trip(path, wanted, folder):
    source = open_source(path, {})
    job = source.framework.read(source.settings)
    changes = source.written.differences(
        source.settings.changed(source.framework.changes(source.settings, job, wanted))
    )
    folder.mkdir()
    (changed := folder / path.name).write_text(rewritten(source, changes, folder))
    if changed.suffix == ".sh":
        assert_only_changes(path, changed, shown(source, changes))
    again = job_of(changed)
    assert again.deployment == wanted
    kept = (
        "batch_size",
        "n_samples",
        "mini_batches",
        "max_new_tokens",
        "total_steps",
        "shape",
        "fsdp",
        "learning",
    )
    assert [getattr(again, key) for key in kept] == [getattr(job, key) for key in kept]
    return changed, shown(source, changes)


@pytest.mark.parametrize("name", FILES)
def test_every_mode_can_be_written_and_read_and_undone(name, tmp_path):
    source = open_source(FIXTURES / name, {})
    job = source.framework.read(source.settings)
    given = job.deployment
    modes = [mode for bound in range(3) for mode in source.framework.modes(source.settings, job, bound)]
    assert {mode.colocate for mode in modes} == {True, False}
    for i, mode in enumerate(modes):
        trainer = replace(
            given.trainer, cp=2, recompute="full" if given.trainer.recompute == "none" else "none"
        )
        engines = replace(given.engines, tp=4, memory_share=0.75, max_num_seqs=128, eager=False)
        gpus = (32, 32) if mode.colocate else (8, 24)
        wanted = replace(
            given, mode=mode, train_gpus=gpus[0], rollout_gpus=gpus[1], trainer=trainer, engines=engines
        )
        changed, _ = assert_round_trip(FIXTURES / name, wanted, tmp_path / str(i))
        assert_round_trip(
            changed, replace(given, engines=replace(given.engines, eager=False)), tmp_path / f"{i}-back"
        )


def test_flags_inside_a_string_are_changed_too(tmp_path):
    path = edited(
        tmp_path, "slime.sh", "--colocate", "$WHERE", "TRAINER=(", 'WHERE="--colocate --seed 1"\nTRAINER=('
    )
    wanted = replace(job_of(path).deployment, mode=Mode(False, 1), rollout_gpus=16)
    _, changes = assert_round_trip(path, wanted, tmp_path / "out")
    assert changes == ["run train_async.py", "--rollout-num-gpus 16", "remove --colocate"]


@pytest.mark.parametrize(
    ("where", "private"),
    [
        ("$WHERE", 'WHERE="--colocate --wandb-key made-up-key-123"'),
        ("--colocate $MORE", ""),
        ('$A; echo "--colocate"; echo', 'A="--colocate --seed 1"'),
    ],
)
def test_a_script_that_cannot_be_edited_in_place_is_not_written(tmp_path, where, private):
    (tmp_path / "private.sh").write_text(private)
    pairs = (
        "--colocate",
        "",
        "${TRAINER[@]}",
        f"${{TRAINER[@]}} {where}",
        "TRAINER=(",
        ". ./private.sh\nTRAINER=(",
    )
    source = open_source(edited(tmp_path, "slime.sh", *pairs), {})
    assert rewritten(source, {"--colocate": None}, tmp_path) is None
    assert "made-up" not in rewritten(source, {"--rollout-num-gpus": "4"}, tmp_path)


def test_a_value_of_a_sourced_file_is_not_copied_to_another_key(tmp_path):
    (tmp_path / "private.sh").write_text("model=/secret/Qwen2.5-7B")
    source = open_source(edited(tmp_path, "verl.sh", "prompts=16", "prompts=16\n. ./private.sh"), {})
    assert rewritten(source, {"critic.model.path": "/secret/Qwen2.5-7B"}, tmp_path) is None


def test_verls_fully_async_trainer_keeps_its_batch_when_it_is_left(tmp_path):
    own = "rollout.nnodes=1 async_training.require_batches=2 rollout.total_rollout_steps=6400 "
    entry = "verl.experimental.fully_async_policy.fully_async_main"
    path = edited(tmp_path, "verl.sh", "verl.trainer.main_ppo", entry, '"$@"', own, "size=$prompts", "size=0")
    job = job_of(path)
    assert (job.batch_size, job.mini_batches, job.total_steps) == (8 * 2 * 4 * 4, 8, 100)
    assert job.deployment.mode == Mode(False, 0.1, True, max_age=NO_AGE_LIMIT)
    assert_round_trip(
        path, replace(job.deployment, mode=Mode(True), train_gpus=16, rollout_gpus=16), tmp_path / "out"
    )


@pytest.mark.parametrize(
    ("path", "name", "is_guess"),
    [
        ("$HOME/models/Qwen2.5-7B-Instruct", "Qwen2.5-7B", False),
        ("/m/qwen2_5-7b-sft/global_step_10/", "Qwen2.5-7B", False),
        ("/hub/models--Qwen--Qwen3-30B-A3B/snapshots/ab12", "Qwen3-30B-A3B", False),
        ("/m/DeepSeek-R1-Distill-Qwen-1.5B", "DeepSeek-R1-Distill-Qwen-1.5B", False),
        ("/m/Qwen3-4B-FP8", "Qwen3-4B-FP8", False),
        ("/m/Unheard-Of-14B-chat", "Qwen3-14B", True),
    ],
)
def test_a_model_is_found_by_its_path(path, name, is_guess, tmp_path):
    source = open_source(edited(tmp_path, "verl.sh", '"$model"', path), {})
    model = model_of(source.framework.read(source.settings), source)
    assert (model.config, model.is_guess) == (name, is_guess)


def test_megatrons_flags_win_over_a_name_that_they_contradict():
    source = open_source(FIXTURES / "slime.sh", {"LAYERS": "4"})
    assert model_of(source.framework.read(source.settings), source).config["num_hidden_layers"] == 4


LOGS = {
    "verl": "\x1b[36m(TaskRunner pid=7)\x1b[0m step:{i} - actor/lr:1e-06 - response_length/mean:np.float64(700.0) - "
    "timing_s/gen:{gen} - timing_s/old_log_prob:2.0 - timing_s/update_actor:8.0 - timing_s/step:{step}\n",
    "slime": "(RolloutManager) perf {i}: {{'rollout/response_len/mean': 700.0, 'perf/rollout_time': {gen}}}\n"
    "(Actor) perf {i}: {{'perf/log_probs_time': 2.0, 'perf/actor_train_time': 8.0, 'perf/step_time': {step}}}\n",
    "nemo": "==== Step {i}/9 ====\n  • Mean Generation Length: 700.0000\n\nTiming:\n  • Total step time: {step}s\n"
    "  • generation: {gen}s (80.0%)\n  • policy_training: 8.00s (9%)\n  • policy_and_reference_logprobs: 2.00s\n",
    "export": "{i},{gen},0,10,{step},700\n",
}


@pytest.mark.parametrize("name", LOGS)
def test_a_log_gives_medians_without_its_first_step(name, tmp_path):
    columns = (
        "timing_s/gen",
        "timing_s/gen__MIN",
        "timing_s/update_actor",
        "timing_s/step",
        "response_length/mean",
    )
    head = "Step," + ",".join(f'"run - {each}"' for each in columns) if name == "export" else "starting"
    lines = (
        LOGS[name].format(i=i, gen=gen, step=gen + 15) for i, gen in enumerate((500.0, 40.0, 60.0, 50.0), 1)
    )
    (path := tmp_path / "log.txt").write_text(f"{head}\n{''.join(lines)}", encoding="utf-8")
    log = read_log(path)
    assert (log.generation_s, log.training_s, log.response_tokens, log.steps_s) == (50, 10, 700, (55, 75, 65))


def test_a_file_that_is_no_log_is_refused():
    with pytest.raises(UserError, match="has no step times or response lengths"):
        read_log(FIXTURES / "verl.sh")


def test_the_name_of_the_file_stands_in_for_a_placeholder_but_not_for_a_variable(tmp_path):
    def model(value):
        source = open_source(
            edited(tmp_path, "verl.sh", '"$model"', value).rename(tmp_path / "qwen3-30ba3b.sh"), {}
        )
        return model_of(source.framework.read(source.settings), source)

    assert model("/path/to/model").config == "Qwen3-30B-A3B"
    with pytest.raises(UserError, match="WEIGHTS is not set"):
        model("$WEIGHTS")


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("verl.sh", "rollout.n=", "rolout.n="),
        ("verl.sh", "max_response_length", "max_repsonse_length"),
        ("slime.sh", "--n-samples-per-prompt", "--n-sample-per-prompt"),
    ],
)
def test_a_misspelt_key_whose_default_stands_in_is_named(tmp_path, name, right, wrong):
    assert open_source(FIXTURES / name, {}).warnings == []
    (warning,) = open_source(edited(tmp_path, name, right, wrong), {}).warnings
    assert wrong.rstrip("=") in warning
    assert right.rstrip("=") in warning


def test_a_recipes_eagle3_draft_and_fp8_are_priced_and_carried_over_to_the_executor(tmp_path):
    vllm = "actor_rollout_ref.rollout.engine_kwargs.vllm"
    sets = {
        f"{vllm}.speculative_config.method": "eagle3",
        f"{vllm}.speculative_config.model": "/drafts/eagle",
        f"{vllm}.speculative_config.num_speculative_tokens": "2",
        f"{vllm}.kv_cache_dtype": "fp8_e4m3",
        "actor_rollout_ref.rollout.quantization": "fp8",
    }
    lines = "".join(f" \\\n    +{key}={value}" for key, value in sets.items())
    path = edited(tmp_path, "verl.sh", "verl.trainer.main_ppo", f"verl.trainer.main_ppo{lines}")
    prepared = prepare(
        read_inputs(Request(path, gpu="H100", mean_response_tokens=300)), tmp_path, lambda work: None
    )
    given, own = (resolved_of(each.given()).experiment for each in (prepared.study, prepared.executor))
    assert given.rollout_costs().popitem()[1].draft_steps[8].length == 2
    assert prepared.not_modelled == ["validation (trainer.test_freq)"]
    for experiment in (given, own):
        assert (experiment.model.weight_dtype, experiment.model.kv_dtype) == ("fp8", "fp8")
        assert experiment.heterogeneous_rollout.engine.speculation.method == "eagle3"
    assert own.heterogeneous_rollout.engine.speculation.draft_model == "/drafts/eagle"
    assert any("arXiv 2604.26779" in line for line in prepared.warnings)
