"""A log calibrates the job that wrote it, with and without its own configuration, and no other."""

import json
import pprint
from typing import NamedTuple

import pytest
import yaml

import sim
from libra.core.errors import UserError
from tests.unit.sim.advice.jobs import log, prepared, script, step_s

MODEL = "Qwen/Qwen3-1.7B"
VERL = "step:{0} - response_length/mean:300.0 - timing_s/gen:3.0 - timing_s/update_actor:3.0 - timing_s/step:7.0\n"


class Form(NamedTuple):
    """A framework's command, whose first key sets the batch, and one step of its log."""

    program: str
    keys: dict
    step: str
    printed: object = None


FORMS = {
    "verl": Form(
        "python3 -m verl.trainer.main_ppo",
        {
            "data.train_batch_size": 32,
            "actor_rollout_ref.actor.ppo_mini_batch_size": 8,
            "actor_rollout_ref.actor.use_dynamic_bsz": True,
            "actor_rollout_ref.model.path": MODEL,
            "actor_rollout_ref.rollout.n": 4,
            "actor_rollout_ref.rollout.name": "vllm",
            "algorithm.adv_estimator": "grpo",
            "trainer.n_gpus_per_node": 2,
            "trainer.use_v1": True,
        },
        VERL,
        pprint.pformat,
    ),
    "easyr1": Form(
        "python3 -m verl.trainer.main",
        {
            "data.rollout_batch_size": 32,
            "worker.actor.global_batch_size": 8,
            "worker.actor.model.model_path": MODEL,
            "worker.rollout.n": 4,
            "trainer.n_gpus_per_node": 2,
        },
        VERL,
        lambda tree: json.dumps(tree, indent=2),
    ),
    "nemo_rl": Form(
        "uv run examples/run_grpo.py",
        {
            "grpo.num_prompts_per_step": 32,
            "grpo.num_generations_per_prompt": 4,
            "policy.model_name": MODEL,
            "policy.train_global_batch_size": 32,
            "cluster.gpus_per_node": 2,
        },
        "  • Mean Generation Length: 300\n  • Total step time: 7.0s\n  • generation: 3.0s\n"
        "  • policy_training: 3.0s\n",
        pprint.pformat,
    ),
    "slime": Form(
        "python3 train.py --colocate --use-dynamic-batch-size",
        {
            "--rollout-batch-size": 32,
            "--n-samples-per-prompt": 4,
            "--global-batch-size": 32,
            "--hf-checkpoint": MODEL,
            "--actor-num-gpus-per-node": 2,
            "--rollout-max-response-len": 512,
            "--max-tokens-per-gpu": 4096,
        },
        "rollout {0}: {{'rollout/response_lengths': 300.0, 'rollout/total_lengths': 400.0}}\n"
        "perf {0}: {{'perf/rollout_time': 3.0, 'perf/actor_train_time': 2.0, 'perf/step_time': 7.0}}\n",
    ),
    "trl": Form(
        "accelerate launch --num_processes 2 grpo.py --use_vllm",
        {"--gradient_accumulation_steps": 32, "--model_name_or_path": MODEL, "--max_completion_length": 512},
        "{{'loss': '0.01', 'completions/mean_length': '300', 'step_time': '41.5', 'epoch': '0.{0}'}}\n",
    ),
}


def command(form, batch=32):
    keys = form.keys | {next(iter(form.keys)): batch}
    return " ".join([form.program, *(f"{key}={value}" for key, value in keys.items())])


def configuration(form):
    tree = {}
    for key, value in form.keys.items():
        *sections, name = key.split(".")
        inner = tree
        for each in sections:
            inner = inner.setdefault(each, {})
        inner[name] = value
    return form.printed(tree)


def files(folder, form, head="", batch=32):
    (folder / "run.sh").write_text(command(form, batch) + "\n")
    (folder / "train.log").write_text(f"{head}\n{''.join(map(form.step.format, range(5)))}", encoding="utf-8")
    return folder / "run.sh", folder / "train.log"


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        *((name, shown) for shown in ("nothing", "trace") for name in FORMS),
        *((name, "configuration") for name, form in FORMS.items() if form.printed),
        ("slime", "ray"),
    ],
)
def test_a_smaller_batch_is_predicted_from_the_fit_of_the_logged_one(tmp_path, name, shown):
    form = FORMS[name]
    heads = {"trace": f"+ {command(form)}", "ray": f"Running entrypoint for job raysubmit_1: {command(form)}"}
    head = configuration(form) if shown == "configuration" else heads.get(shown, "")
    path, own = files(tmp_path, form, head)
    key, same = next(iter(form.keys)), prepared(path, log=own)
    assert step_s(same) == pytest.approx(41.5 if name == "trl" else 7.0)
    assert ("shows no configuration" in str(same.warnings)) == (shown == "nothing")
    changed = [prepared(path, log=own, sets={key: "8"})]
    if shown != "nothing":
        changed.append(prepared(files(tmp_path, form, head, batch=8)[0], log=own))
    for job in changed:
        assert (job.timer.calibration, job.timer.unexplained_s) == (
            same.timer.calibration,
            same.timer.unexplained_s,
        )
        assert step_s(job) < step_s(same) - 0.5
        assert f"{key} is 8 here, and was 32 in {own}" in job.warnings


@pytest.mark.usefixtures("small_search")
def test_a_log_without_a_configuration_does_not_hide_an_edited_engine(tmp_path):
    """The log is exactly the simulated step of eager engines, and the script then gets CUDA graphs."""
    lengths = {"mean_response_tokens": 300, "mean_prompt_tokens": 100}
    eager = prepared(script(tmp_path, {"A.rollout.enforce_eager": True}), **lengths)
    times = eager.timer.times(eager.study.given())
    own = log(tmp_path, {"gen": times.generation_s, "step": times.step_s})
    unedited = sim.advise(tmp_path / "run.sh", gpu="H100", log=own, max_staleness=0, out=tmp_path / "out")
    assert unedited.options[0].step_range_s == pytest.approx([times.step_s] * 2, rel=0.02)

    true_s = step_s(prepared(path := script(tmp_path), **lengths))
    edited = sim.advise(path, gpu="H100", log=own, max_staleness=0)
    assert true_s < 0.9 * times.step_s
    assert edited.options[0].step_range_s == pytest.approx((true_s, times.step_s), rel=0.02)
    assert f"its step is a simulated {true_s:.1f} s and not" in str(edited.warnings)

    advised = prepared(tmp_path / "out" / unedited.options[unedited.advised].file, log=own)
    assert advised.fit is None
    assert "may be older than this advised file" in str(advised.warnings)


def test_a_traced_command_does_not_vouch_for_the_file_that_it_names(tmp_path):
    form = FORMS["trl"]._replace(program=f"{FORMS['trl'].program} --config own.yaml")
    (tmp_path / "own.yaml").write_text("vllm_gpu_memory_utilization: 0.5\n")
    path, own = files(tmp_path, form, f"+ {command(form)}")
    assert "If you have edited the job since" in str(prepared(path, log=own).warnings)


def test_slime_trains_from_its_first_rollout_on(tmp_path):
    form = FORMS["slime"]._replace(
        keys=FORMS["slime"].keys | {"--num-rollout": 1000, "--start-rollout-id": 940}
    )
    assert prepared(files(tmp_path, form)[0], mean_response_tokens=100).job["steps"] == 60


def test_a_key_that_the_logged_configuration_lacks_is_a_change(tmp_path):
    form, key = FORMS["verl"], "actor_rollout_ref.rollout.engine_kwargs.vllm.kv_cache_dtype"
    path, own = files(tmp_path, form, configuration(form))
    same, changed = prepared(path, log=own), prepared(path, log=own, sets={key: "fp8"})
    assert changed.timer.calibration == same.timer.calibration
    assert f"{key} is fp8 here, and was not set in {own}" in changed.warnings


@pytest.mark.parametrize("change", [{"model": "Qwen3-8B"}, {"sets": {"hf-checkpoint": "Qwen/Qwen3-8B"}}])
def test_a_larger_model_takes_longer_than_the_logged_one(tmp_path, change):
    path, own = files(tmp_path, FORMS["slime"])
    same, larger = prepared(path, log=own), prepared(path, log=own, **change)
    assert larger.timer.calibration == same.timer.calibration
    assert step_s(larger) > step_s(same) + 2
    assert "has Qwen3-1.7B, and the job Qwen3-8B" in str(larger.warnings)


@pytest.mark.parametrize(
    ("name", "old", "new", "why"),
    [
        (
            "slime",
            "'perf/step",
            "'perf/actor_train_tok_per_s': 102400, 'perf/step",
            "has about 512 trajectories",
        ),
        (
            "verl",
            "\n",
            " - prompt_length/mean:100 - perf/total_num_tokens:25600\n",
            "has about 64 trajectories",
        ),
        ("trl", "'epoch'", "'completions/max_length': 900, 'epoch'", "has responses of 900 tokens"),
        ("slime", FORMS["slime"].step, VERL, "is of another framework"),
        ("verl", VERL, f"+ {command(FORMS['easyr1'])}\n{VERL}", "is of another framework"),
    ],
    ids=["slime's batch", "verl's batch", "limit", "metrics", "command"],
)
def test_a_log_of_another_job_calibrates_nothing(tmp_path, name, old, new, why):
    path, own = files(tmp_path, FORMS[name]._replace(step=FORMS[name].step.replace(old, new)))
    job = prepared(path, log=own)
    assert (job.fit, job.timer.unexplained_s, job.timer.calibration.rollout) == (None, 0, 1)
    (warning,) = (each for each in job.warnings if "calibrates nothing" in each)
    assert warning.startswith(f"{own} {why}")


def test_another_jobs_log_gives_lengths_only_where_none_are_given(tmp_path):
    path = script(tmp_path)
    other = log(tmp_path, {"step": 9.0, "update_critic": 2.0}, " - response_length/max:350")
    plain, given = (prepared(path, mean_response_tokens=200, log=each) for each in (None, other))
    assert (step_s(given), given.assumptions, given.job) == (step_s(plain), plain.assumptions, plain.job)
    taken = prepared(path, mean_response_tokens=None, log=other)
    assert f"the lengths are those of {other}" in str(taken.assumptions)
    assert step_s(taken) != step_s(plain)
    with pytest.raises(UserError, match=f"limit of 64; it comes from {other}, so give --mean"):
        prepared(script(tmp_path, {"data.max_response_length": 64}), mean_response_tokens=None, log=other)


def test_set_describes_the_logged_run_if_the_script_alone_cannot(tmp_path):
    own = log(tmp_path, {"step": 9.0}, " - perf/total_num_tokens:12800")
    for written in (16, "$BATCH"):
        sets = {"BATCH" if written == "$BATCH" else "data.train_batch_size": "8"}
        job = prepared(script(tmp_path, {"data.train_batch_size": written}), log=own, sets=sets)
        assert step_s(job) == pytest.approx(9)


@pytest.mark.parametrize("times", [[50, 10] * 5, [30] * 9], ids=["each update", "means"])
def test_the_updates_of_one_generation_batch_make_a_step_of_trl(tmp_path, times):
    keys = {"model_name_or_path": MODEL, "use_vllm": True, "max_completion_length": 512, "num_iterations": 2}
    (path := tmp_path / "grpo.yaml").write_text(yaml.safe_dump(keys))
    lines = (f"{{'loss': 0.1, 'completions/mean_length': 300, 'step_time': {each}}}\n" for each in times)
    (own := tmp_path / "train.log").write_text("".join(lines))
    assert step_s(prepared(path, log=own, gpus=2)) == pytest.approx(60)


def test_a_changed_experiment_of_libra_is_predicted_from_the_one_in_its_file(tmp_path):
    path, own = tmp_path / "job.yaml", log(tmp_path, {"gen": 4.0, "update_actor": 2.0, "step": 7.0})
    tree = {"name": "job", "model_arch_config": "Qwen3-1.7B", "batch_size": 32, "max_head_offpolicyness": 0}
    path.write_text(yaml.safe_dump(tree | {"cluster": {"num_nodes": 1, "gpus_per_node": 2}}))
    same, smaller = prepared(path, log=own), prepared(path, log=own, sets={"batch_size": "8"})
    assert step_s(same) == pytest.approx(7)
    assert step_s(smaller) < 6


@pytest.mark.parametrize(
    ("keys", "batches", "is_fitted"),
    [
        ({}, 10, True),
        ({}, 1, True),
        ({"logging_steps": 1}, 1, True),
        ({"logging_steps": 8, "steps_per_generation": 4}, 8, True),
        ({"logging_steps": 1, "num_iterations": 4}, 1, True),
        ({"logging_steps": 0.01}, 3, True),
        ({"gradient_accumulation_steps": 5}, 10, False),
        ({"per_device_train_batch_size": 4}, 10, False),
    ],
)
def test_the_tokens_that_trl_counts_show_an_edited_batch(tmp_path, keys, batches, is_fitted):
    """Each line of the log counts so many batches of 16 samples with 450 tokens."""
    given = {"model_name_or_path": MODEL, "use_vllm": True, "max_completion_length": 512}
    (path := tmp_path / "grpo.yaml").write_text(yaml.safe_dump(given | keys))
    line = {"loss": 0.1, "completions/mean_length": 300, "step_time": 9}
    lines = (f"{line | {'num_tokens': f'{n * batches * 16 * 450:.4g}'}}\n" for n in range(50, 58))
    (own := tmp_path / "train.log").write_text("".join(lines))
    job = prepared(path, log=own, gpus=2)
    assert (job.fit is not None, "calibrates nothing" not in str(job.warnings)) == (is_fitted, is_fitted)
    if not is_fitted:  # the same count is right for another interval
        interval = batches * 16 / job.job["batch_size"]
        assert prepared(path, log=own, gpus=2, sets={"logging_steps": str(round(interval))}).fit


def test_a_log_with_a_critic_is_not_of_a_job_without_one(tmp_path):
    job = prepared(script(tmp_path), log=log(tmp_path, {"step": 9.0, "update_critic": 2.0}))
    assert job.fit is None
    assert "has a critic, and the job none" in str(job.warnings)


def test_responses_that_were_cut_do_not_give_the_lengths_under_a_higher_limit(tmp_path):
    key = "data.max_response_length"
    own = log(tmp_path, {"step": 9.0}, " - response_length/max:1024 - response_length/clip_ratio:0.1")
    assert step_s(prepared(script(tmp_path), log=own)) == pytest.approx(9)
    with pytest.raises(UserError, match="cut at 1,024 tokens; give --mean-response-tokens"):
        prepared(script(tmp_path), log=own, sets={key: "4096"})
    assert step_s(prepared(script(tmp_path), log=own, sets={key: "4096"}, mean_response_tokens=600)) > 10
    assert prepared(script(tmp_path, {key: 4096}), log=own).fit is None
    whole = log(tmp_path, {"step": 9.0}, " - response_length/max:700 - response_length/clip_ratio:0")
    assert prepared(script(tmp_path), log=whole, sets={key: "4096"}).fit is not None
