"""Scripts of forks and older copies are read as they run, or refused with a question."""

import pprint
from pathlib import Path

import pytest

from libra.core.errors import UserError
from libra.frameworks.job import Mode
from sim.advice.preparing import prepare
from sim.advice.readers.source import open_source, rewritten
from sim.advice.request import Request, read_inputs

FIXTURES = Path(__file__).parents[3] / "fixtures" / "advice"
MAIN = "python3 -m verl.trainer.main_ppo"
ROLLOUT = "actor_rollout_ref.rollout."
JOB = (
    "actor_rollout_ref.model.path=Qwen/Qwen3-4B data.train_batch_size=64 data.max_response_length=500 "
    "actor_rollout_ref.actor.ppo_mini_batch_size=64 actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=2"
)
GRPO = f"{JOB} algorithm.adv_estimator=grpo {ROLLOUT}n=4 {ROLLOUT}name=vllm"
SMALL = f"{GRPO} trainer.n_gpus_per_node=2"
"""A job that is quick to prepare, because the planner has few layouts to compare on two GPUs."""


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    (tmp_path / ".git").mkdir()
    monkeypatch.chdir(tmp_path)


def write(name, text):
    (path := Path(name)).parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n")
    return path


def inputs_of(job, **arguments):
    path = job if isinstance(job, Path) else write("job.sh", job)
    return read_inputs(Request(path, **{"mean_response_tokens": 200, **arguments}))


def job_of(job, **arguments):
    source = inputs_of(job, **arguments).source
    return source.framework.read(source.settings)


def prepared(job, **arguments):
    return prepare(inputs_of(job, **arguments), Path.cwd(), lambda work: None)


def sizes(job):
    return job.batch_size // job.n_samples, job.n_samples, job.turns.most, job.algorithm


def test_search_r1_repeats_prompts_and_answers_after_its_searches():
    own = f"{ROLLOUT}n_agent=5 max_turns=2 data.max_obs_length=500"
    assert sizes(job_of(f"{MAIN} {JOB} algorithm.adv_estimator=grpo {own}")) == (64, 5, 3, "grpo")


def test_easyr1_takes_its_sizes_from_the_config_that_it_names():
    script = "python3 -m verl.trainer.main config=examples/c.yaml worker.actor.model.model_path=Qwen/Qwen3-4B"
    with pytest.raises(UserError, match=r"c.yaml .* was not found.*--set worker.rollout.n=VALUE"):
        job_of(script)
    write("examples/c.yaml", "data: {rollout_batch_size: 512}\nworker: {rollout: {n: 5}}")
    assert sizes(job_of(script)) == (512, 5, 1, "grpo")


def test_an_unset_enforce_eager_has_the_default_of_the_version():
    assert not job_of(f"{MAIN} {GRPO}").deployment.engines.eager
    assert job_of(f"{MAIN} {GRPO}", framework_version="0.3.0").deployment.engines.eager
    old = inputs_of(f"{MAIN} {GRPO} actor_rollout_ref.actor.fsdp_config.grad_offload=False").source
    job = old.framework.read(old.settings)
    assert (old.settings.release.name, job.deployment.engines.eager) == ("verl 0.2", True)
    assert old.framework.modes(old.settings, job, 1) == []


def test_the_checkout_beside_a_script_gives_the_defaults():
    write("verl/version/version", "0.3.1")
    write("verl/trainer/config/ppo_trainer.yaml", "actor_rollout_ref: {rollout: {n: 7}}")
    source = inputs_of(f"{MAIN} {JOB}").source
    assert (source.settings.release.name, source.framework.read(source.settings).n_samples) == (
        "verl 0.3.1",
        7,
    )


def test_a_log_with_its_configuration_is_a_job():
    tree = {
        "actor_rollout_ref": {"model": {"path": "Qwen/Qwen3-4B"}, "rollout": {"n": 3, "name": "vllm"}},
        "algorithm": {"adv_estimator": "rloo"},
        "data": {"train_batch_size": 256},
    }
    lines = [*pprint.pformat(tree).splitlines(), "step:1 - timing_s/step:9.0 - response_length/mean:99.0"]
    lines[1] += "(pid=8) Ray puts the message of another process here"
    path = write("train.log", "\n".join(f"(TaskRunner pid=7) {line}" for line in lines))
    assert sizes(job_of(path, mean_response_tokens=None)) == (256, 3, 1, "rloo")


def test_an_unknown_key_is_listed_and_one_that_could_set_a_default_is_asked_about():
    assert prepared(f"{MAIN} {SMALL} +trainer.warp=3").not_understood == ["trainer.warp"]
    assert "switches on code" in prepared(f"{MAIN} {SMALL} +{ROLLOUT}noisy=true").warnings[0]
    with pytest.raises(UserError, match=rf"group_size .* not understood.*--set {ROLLOUT}n=VALUE"):
        job_of(f"{MAIN} {JOB} +data.group_size=8")


@pytest.mark.parametrize(
    "script",
    [
        f"{MAIN} {SMALL} +loop.max_rounds=4",
        f"{MAIN} {SMALL} +{ROLLOUT}tools.class_path=a.B",
        f"{MAIN} {SMALL} {ROLLOUT}mode=sync_with_tool",
        f"python3 -m mine.train {SMALL} trainer.nnodes=1",
    ],
)
def test_what_could_give_several_turns_is_asked_about(script):
    with pytest.raises(UserError, match="could take several turns; give --mean-turns"):
        job_of(script)
    assert prepared(script, mean_turns=3).job["mean_turns"] == 3


def test_a_program_of_the_users_own_has_its_own_defaults_and_all_its_arguments():
    script = f"python3 -m mine.train algorithm.adv_estimator=rloo custom_reward_function.path=r.py {JOB}"
    with pytest.raises(UserError, match=r"the configuration of mine\.train was not found"):
        job_of(script)
    write("mine/train.py", '@hydra.main(config_path="conf", config_name="own")\ndef main(): ...')
    write("mine/conf/own.yaml", "actor_rollout_ref: {rollout: {n: 6}}")
    assert sizes(job_of(script)) == (64, 6, 1, "rloo")


def test_set_gives_a_scripts_arguments():
    script = f"shift\n{MAIN} {GRPO} {ROLLOUT}n=$(expr $1 + 1)"
    assert job_of(script, sets={"2": "7"}).n_samples == 8


def test_trl_counts_its_batch_over_the_gpus():
    keys = {"model_name_or_path": "Qwen/Qwen3-4B", "num_generations": 4, "gradient_accumulation_steps": 2}
    flags = " ".join(f"--{key} {value}" for key, value in keys.items())
    assert sizes(job_of(f"accelerate launch --num_processes 4 grpo.py {flags}")) == (16, 4, 1, "grpo")
    path = write("grpo.yaml", "\n".join(f"{key}: {value}" for key, value in keys.items()))
    assert sizes(job_of(path, gpus=4)) == (16, 4, 1, "grpo")
    with pytest.raises(UserError, match="--gpus is not given"):
        job_of(path)


def cost_of(script):
    study = prepared(script).study
    given = study.cost_model.job.deployment
    return study.trainers.seconds(given.trainer, given.train_gpus, True), study.trainers.given_gib


def test_a_critic_a_reward_model_and_lora_are_priced():
    script = f"{MAIN} {GRPO} trainer.n_gpus_per_node=4"
    plain_s, plain_gib = cost_of(script)
    critic_s, critic_gib = cost_of(f"{script} algorithm.adv_estimator=gae")
    assert critic_s > 1.5 * plain_s
    assert critic_gib > plain_gib + 12  # 16 bytes for each of 4e9 parameters, on 4 GPUs
    packed = f"{script} actor_rollout_ref.actor.use_dynamic_bsz=True"  # else launches hide a forward pass
    assert cost_of(f"{packed} reward_model.enable=True")[0] > 1.05 * cost_of(packed)[0]
    assert cost_of(f"{script} actor_rollout_ref.model.lora_rank=16")[1] < plain_gib - 6


def test_checkpointing_stays_on_for_a_gain_within_the_error_or_beside_unpriced_memory():
    trainers = prepared(f"{MAIN} {SMALL}").study.trainers
    assert trainers.best(2, True).recompute == "none"
    trainers = prepared(f"{MAIN} {SMALL}").study.trainers
    trainers.least_gain_s = 1e3
    assert trainers.best(2, True).recompute == "full"
    assert (
        prepared(f"{MAIN} {SMALL} distillation.enabled=True").study.trainers.best(2, True).recompute == "full"
    )


def test_a_verl_split_leaves_room_for_the_engines_on_the_trainers_gpus():
    # The model is small, so that the trainer's own memory does not lower the ceiling.
    study = prepared(f"{MAIN} {SMALL} trainer.nnodes=2 actor_rollout_ref.model.path=Qwen/Qwen3-0.6B").study
    space = study.space(Mode(False, 1, True, max_age=7, drops=True), 4)
    assert space.ceiling(space.first(1)[0]) <= 0.8


def test_nemo_rl_with_an_fp8_cache_gets_no_asynchronous_mode_and_no_pipeline():
    for dtype, allowed in (("auto", True), ("fp8", False)):
        sets = {"policy.generation.vllm_cfg.kv_cache_dtype": dtype}
        source = inputs_of(FIXTURES / "nemo.yaml", sets=sets).source
        job = source.framework.read(source.settings)
        assert bool(source.framework.modes(source.settings, job, 1)) == ("pp" not in job.fixed) == allowed


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--get-mismatch-metrics --use-rollout-logprobs",
        "--keep-old-actor",
        "--use-opd",
        "--use-routing-replay",
    ],
)
def test_slimes_extra_forward_pass_is_priced(flags):
    script = (
        "python3 train.py --colocate --rollout-batch-size 8 --n-samples-per-prompt 4 --global-batch-size 32"
    )
    job = job_of(f"{script} --rollout-max-response-len 500 --hf-checkpoint Qwen3-4B {flags}")
    assert job.cost_settings["cost.train.recompute_logprobs"] == bool(flags)


@pytest.mark.parametrize("by_std", [True, False])
def test_the_executors_job_keeps_the_normalisation_of_advantages(by_std):
    executor = prepared(f"{MAIN} {SMALL} algorithm.norm_adv_by_std_in_grpo={by_std}").executor
    assert executor.document.tree["executor"]["trainer"]["grpo"]["normalize_advantage_std"] is by_std


def test_dynamic_sampling_takes_its_number_of_batches_from_the_log():
    log = write("a.log", "step:1 - train/num_gen_batches:3 - response_length/mean:200.0")
    found = prepared(f"{MAIN} {GRPO} algorithm.filter_groups.enable=True", log=log)
    assert found.job["generation_batches"] == 3


def test_the_error_bar_is_wider_where_nothing_was_scored():
    trl = "accelerate launch --num_processes 2 grpo.py --num_generations 4"
    scored, unscored = (prepared(script, model="Qwen3-4B") for script in (f"{MAIN} {SMALL}", trl))
    assert scored.evidence.step_range(1.0)[1] < unscored.evidence.step_range(1.0)[1]


def test_an_advised_trl_script_gets_no_flags_of_a_launcher_that_it_does_not_use(tmp_path):
    (path := tmp_path / "job.sh").write_text(
        "python3 grpo.py --model_name_or_path Qwen/Qwen3-0.6B --num_generations 8\n"
    )
    changes = {"--nproc_per_node": "1", "--nnodes": "1", "--gradient_checkpointing": "false"}
    text = rewritten(open_source(path, {}, num_gpus=1), changes, tmp_path)
    assert "--gradient_checkpointing false" in text
    assert "--n" not in text.replace("--num_generations", "")


def test_a_search_loop_needs_no_limit_on_its_results():
    assert sizes(job_of(f"{MAIN} {GRPO} +max_turns=4 +do_search=true")) == (64, 4, 5, "grpo")


def test_verl_agent_generates_once_for_each_turn_and_trains_on_every_turn():
    single = f"{MAIN} {SMALL} {ROLLOUT}enforce_eager=False"
    agent = f"{single} {ROLLOUT}n=1 env.env_name=maze env.rollout.n=4 env.max_steps=6"
    assert sizes(job_of(agent)) == (64, 4, 6, "grpo")
    both = prepared(f"{single} actor_rollout_ref.actor.ppo_mini_batch_size=16"), prepared(agent, mean_turns=3)
    one, several = (each.timer.times(each.study.given()) for each in both)
    assert several.generation_s == pytest.approx(6 * one.generation_s, rel=0.05)
    assert 2 * one.training_s < several.training_s <= 3 * one.training_s
    assert both[1].job["batch_size"] == 256


def trainer(*lines):
    """Write a fork whose trainer takes these steps for each batch."""
    write("verl/trainer/main_ppo.py", "from verl.trainer.ppo.ray_trainer import RayPPOTrainer")
    start = "class RayPPOTrainer:\n def fit(self):\n  for epoch in epochs:\n   for batch in loader:"
    write("verl/trainer/ppo/ray_trainer.py", "\n    ".join((start, *lines)))


def test_a_key_that_multiplies_the_samples_in_a_forks_code_is_named():
    trainer("count = self.config.actor_rollout_ref.rollout.n * self.config.data.views")
    warning = inputs_of(f"{MAIN} {GRPO} +data.views=2").source.warnings[0]
    assert "views is not modelled, and changes the number of samples in" in warning
    assert "ray_trainer.py:5" in warning


def test_a_key_by_which_a_fork_may_repeat_prompts_is_asked_about():
    trainer("copies = self.config.data.tries", "batch = batch.repeat(copies)")
    script = f"{MAIN} {GRPO} {ROLLOUT}n=1 +data.tries=6"
    with pytest.raises(
        UserError, match=rf"job.sh:1: data.tries: may give the samples.*--set {ROLLOUT}n=VALUE"
    ):
        job_of(script)
    assert sizes(job_of(script, sets={f"{ROLLOUT}n": "6"})) == (64, 6, 1, "grpo")
    assert job_of(script, sets={f"{ROLLOUT}n": "1"}).n_samples == 1
    write("verl/trainer/main.py", Path("verl/trainer/main_ppo.py").read_text())
    with pytest.raises(UserError, match=r"--set worker.rollout.n=VALUE"):
        job_of("python3 -m verl.trainer.main worker.rollout.n=1 data.tries=6")


@pytest.mark.parametrize("again", [True, False])
def test_a_second_generation_is_named_unless_the_job_rules_out_its_branch(again):
    generate = "self.actor_rollout_wg.generate_sequences(batch)"
    trainer(generate, f"if self.config.data.get('retry', 0) > 0: {generate}")
    warnings = inputs_of(f"{MAIN} {GRPO} +data.retry={int(again)}").source.warnings
    assert ("more than once" in str(warnings)) == again


def test_a_trainer_that_generates_with_a_loop_of_its_own_is_asked_about():
    trainer("batch = manager.run_llm_loop(batch)")
    with pytest.raises(UserError, match=r"ray_trainer.py:5: the trainer generates with manager.run_llm_loop"):
        job_of(f"{MAIN} {GRPO}")


@pytest.mark.parametrize(
    ("words", "turns"),
    [
        (f"+{ROLLOUT}max_turns=4", 4),
        ("+tools.call_limit=3", 4),
        ("+env.name=maze +env.max_rounds=7", 7),
        (f"+{ROLLOUT}max_num_turns=4 +use_tool_bonus=false +judge.use_tools=false", 4),
        (f"{ROLLOUT}multi_turn.enable=true {ROLLOUT}multi_turn.max_user_turns=2", 3),
    ],
)
def test_a_limit_on_turns_is_known_by_its_name(words, turns):
    assert job_of(f"{MAIN} {GRPO} {words}").turns.most == turns


def test_a_limit_on_turns_beside_tools_that_are_off_is_named():
    source = inputs_of(f"{MAIN} {GRPO} +{ROLLOUT}max_num_turns=4 +use_tools=false").source
    assert source.framework.read(source.settings).turns.most == 1
    assert "no effect, since use_tools is false" in source.warnings[0]


def test_a_default_with_a_vague_name_is_not_taken_for_the_turns():
    write("verl/trainer/config/ppo_trainer.yaml", "env: {max_rounds: 20}")
    with pytest.raises(UserError, match=r"env.max_rounds is not understood.*--mean-turns"):
        job_of(f"{MAIN} {GRPO} +env.name=maze")


def test_an_old_trainer_trains_on_the_whole_batch_of_its_loader():
    assert sizes(job_of(f"{MAIN} {GRPO} data.gen_batch_size=128", framework_version="0.4"))[0] == 128


@pytest.mark.parametrize("script", ['tmux send-keys -t job "{}" Enter', "sbatch <<END\n{}\nEND", 'C="{}"'])
def test_a_launch_is_found_in_a_text_that_another_program_runs(script):
    source = inputs_of("N=3\n" + script.format(f"{MAIN} {GRPO} {ROLLOUT}n=$N")).source
    assert source.framework.read(source.settings).n_samples == 3
    assert "is run as a command" in str(source.notes)


def test_a_blank_for_the_user_to_fill_does_not_end_the_command():
    assert job_of(f"{MAIN} data.train_files=<your data>/a.parquet {GRPO}").n_samples == 4


def test_a_program_is_known_by_its_config_in_any_folder_of_the_repository():
    write("code/mine/run.py", '@hydra.main(config_path="conf", config_name="own")\ndef main(): ...')
    write("code/mine/conf/own.yaml", "actor_rollout_ref: {rollout: {n: 6}}\ndata: {train_batch_size: 256}")
    assert sizes(job_of(write("scripts/job.sh", "python3 -m mine.run"))) == (256, 6, 1, "gae")


@pytest.mark.parametrize(("sampler", "prompts"), [("", 8), ("RepeatRandomSampler", 2)])
def test_a_copy_of_trls_first_trainer_counts_prompts(sampler, prompts):
    write("src/grpo.py", "from own import OwnTrainer")
    write("src/own/__init__.py", "from .rl import OwnTrainer\nfrom .other import OtherTrainer")
    write("src/own/rl.py", f"class OwnTrainer(Trainer):\n    num_generations = 8\n    {sampler}")
    write("src/own/other.py", "class OtherTrainer(Trainer):\n    num_generations = RepeatSampler")
    words = "--model_name_or_path Qwen/Qwen3-4B --per_device_train_batch_size 1 --num_generations 4"
    assert sizes(job_of(f"cd src\ntorchrun --nproc_per_node 8 grpo.py {words}"))[:2] == (prompts, 4)


def test_an_activated_agent_has_its_own_limit_on_turns():
    assert (
        job_of(f"{MAIN} {GRPO} {ROLLOUT}agent.activate_agent=True {ROLLOUT}agent.max_turns=9").turns.most == 9
    )


def test_nemos_slurm_command_is_read_with_its_programs_default_config():
    write("examples/run_grpo_own.py", 'path = os.path.join(folder, "configs", "own.yaml")')
    write("examples/configs/own.yaml", "grpo: {max_rollout_turns: 3, num_generations_per_prompt: 2}")
    script = 'n=8\nCOMMAND="uv run examples/run_grpo_own.py grpo.num_prompts_per_step=$n" sbatch -N 1 ray.sub'
    assert sizes(job_of(script)) == (8, 2, 3, "grpo")


def test_a_size_in_a_models_name_gives_a_stand_in_but_one_in_a_scripts_name_does_not():
    command = f"{MAIN} {SMALL} actor_rollout_ref.model.path="
    assert "stands in" in str(
        prepared(write("job.sh", f"{command}/m/qwen7B_sft/actor/global_step_9")).warnings
    )
    with pytest.raises(UserError, match="names no known model"):
        prepared(write("train_7b.sh", f"{command}/path/to/model"))


def test_an_argument_chooses_files_of_a_hydra_group():
    write(
        "verl/trainer/main_ppo.py", '@hydra.main(config_path="config", config_name="ppo_trainer")\ndef f(): 1'
    )
    config = "verl/trainer/config"
    write(f"{config}/ppo_trainer.yaml", "base: Qwen/Qwen3-4B\nactor_rollout_ref: {model: {path: '${base}'}}")
    write(f"{config}/runs/a.yaml", "# @package _global_\nalgorithm: {adv_estimator: rloo}")
    write(f"{config}/runs/b.yaml", f"# @package {ROLLOUT[:-1]}\nn: 6\nname: vllm")
    write(f"{config}/runs/sets.yaml", "# data sets\n- one")
    write(f"{config}/data/small.yaml", "train_batch_size: 256")
    job = job_of(f"{MAIN} +runs=[a,b,sets] data=small")
    assert (*sizes(job), job.model) == (256, 6, 1, "rloo", "Qwen/Qwen3-4B")
    assert job_of(f"{MAIN} {ROLLOUT}n=2 +runs=b").n_samples == 2
    with pytest.raises(UserError, match=r"job.sh:1: runs: there is no file runs/c.yaml"):
        job_of(f"{MAIN} +runs=c")


def test_a_trainer_that_takes_more_samples_than_its_key_says_is_named():
    n = "self.config.actor_rollout_ref.rollout.n"
    trainer(f"times = 2 * {n} if self.config.data.twins else {n}", "batch.repeat(repeat_times=times)")
    assert "twins is not modelled, and changes the number of samples" in str(
        inputs_of(f"{MAIN} {GRPO} +data.twins=true").source.warnings
    )
    assert not inputs_of(f"{MAIN} {GRPO} +data.twins=false").source.warnings


def test_of_several_trainers_the_derived_one_is_read():
    fit = "\n def fit(self):" + "\n  self.actor_wg.generate_sequences(batch)"
    write(
        "verl/trainer/main_ppo.py",
        f"class ATrainer:{fit}\nclass BTrainer(ATrainer):{fit}; self.actor_wg.generate_sequences(more)\n"
        "chosen = BTrainer if config.trainer.kind == 'twice' else ATrainer",
    )
    assert "more than once" in str(inputs_of(f"{MAIN} {GRPO} +trainer.kind=twice").source.warnings)


def test_a_limit_on_turns_that_training_does_not_read_is_named():
    trainer("self.actor_rollout_wg.generate_sequences(batch)")
    source = inputs_of(f"{MAIN} {GRPO} +data.max_turns=3 +data.max_obs_length=100").source
    assert "does not read data.max_turns" in source.warnings[0]


def test_a_search_loop_that_is_switched_off_takes_one_turn():
    write(
        "verl/trainer/config/ppo_trainer.yaml",
        "actor_rollout_ref: {rollout: {agent: {default_agent_loop: a}}}",
    )
    assert job_of(f"{MAIN} {GRPO} +max_turns=3 +do_search=false").turns.most == 1


def test_one_sample_for_an_algorithm_that_compares_samples_is_doubted():
    script = f"{MAIN} {GRPO} {ROLLOUT}n=1"
    assert "one is modelled" in inputs_of(script).source.warnings[0]
    with pytest.raises(UserError, match=rf"data.group_size .* --set {ROLLOUT}n=VALUE"):
        job_of(f"{script} +data.group_size=8")
    assert job_of(f"{script} +data.group_size=8", sets={f"{ROLLOUT}n": "1"}).n_samples == 1


def test_a_null_size_is_asked_for_and_a_second_key_of_its_name_is_named():
    with pytest.raises(UserError, match=r"null at job.sh:1.*--set data.train_batch_size=VALUE"):
        job_of(f"{MAIN} {GRPO} data.train_batch_size=null")
    warnings = inputs_of(f"{MAIN} {GRPO} +own.train_batch_size=16").source.warnings
    assert "own.train_batch_size is not understood" in warnings[0]


def test_trl_takes_hyphens_for_underscores():
    write("zero.yaml", "num_processes: 8")
    script = "accelerate launch --config-file zero.yaml {} grpo.py --num-generations 2"
    assert [sizes(job_of(script.format(each)))[:2] for each in ("", "--num-processes=3")] == [
        (32, 2),
        (12, 2),
    ]


def test_sizes_in_a_trl_program_are_read_or_asked_for():
    program = (
        "from trl import GRPOConfig, GRPOTrainer; import argparse\n"
        "config = GRPOConfig(num_generations=4, per_device_train_batch_size={})\n"
        "parser = argparse.ArgumentParser(); parser.add_argument('--batch', type=int)\n"
        "GRPOTrainer('Qwen/Qwen3-4B', args=config)"
    )
    write("own.py", program.format("parser.parse_args().batch"))
    assert sizes(job_of("python3 own.py --batch 12", gpus=1))[:2] == (3, 4)
    write("own.py", program.format("2 * size"))
    with pytest.raises(
        UserError, match=r"own.py:2: the program computes.*--set per_device_train_batch_size="
    ):
        job_of("python3 own.py", gpus=1)
    assert job_of("python3 own.py", gpus=1, sets={"per_device_train_batch_size": "8"}).batch_size == 8


def test_a_trl_program_that_imports_tools_is_asked_about():
    write("grpo.py", "from mine import ToolEnv")
    with pytest.raises(UserError, match=r"imports tool_env.*--mean-turns"):
        job_of("python3 grpo.py --num_generations 4", gpus=1)


def test_a_script_that_only_validates_is_said_to_be_priced_as_training():
    assert "val_only" in str(job_of(f"{MAIN} {GRPO} trainer.val_only=true").assumptions)


@pytest.mark.parametrize(
    "call", ["nohup env N=6 bash inner.sh", "env N=6 ./inner.sh", "N=6 bash -c '. inner.sh'"]
)
def test_a_wrapper_passes_variables_on_and_a_command_that_names_the_program_is_no_launch(call):
    write("inner.sh", f"{MAIN} {GRPO} {ROLLOUT}n=${{N:-2}}")
    assert job_of(f"pgrep -f verl.trainer.main_ppo\n{call}").n_samples == 6


@pytest.mark.parametrize("runner", ["$RUNNER", "$(command -v py)"])
def test_a_program_is_launched_by_an_interpreter_that_is_not_known(runner):
    assert job_of(f"{runner} verl/trainer/main_ppo.py {GRPO}").n_samples == 4
