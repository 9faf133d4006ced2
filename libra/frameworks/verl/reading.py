# pyright: standard
"""Parsing of a verl job's batch sizes, turn limits, forward passes, critic and reward model."""

import re
from dataclasses import replace
from typing import Any, Final

from libra.core.findings import Finding
from libra.frameworks import job as jobs
from libra.frameworks.fitted import verl_costs, verl_host
from libra.frameworks.job import (
    Algorithm,
    Deployment,
    Job,
    MicroBatch,
    Scorer,
    Trainer,
    Turns,
    coefficient,
    is_true,
    learning_settings,
)
from libra.frameworks.settings import ENTRY, Changes, Settings, holding
from libra.frameworks.verl import keys
from libra.frameworks.verl.deployment import (
    fixed_settings,
    is_padded,
    prompts_in_flight,
    read_deployment,
    read_drafts,
)
from libra.frameworks.verl.keys import (
    ACTOR,
    MEGATRON,
    MODEL,
    MULTI_TURN,
    NEWEST,
    OPTIMIZER,
    REFERENCE,
    ROLLOUT,
    has_engine_workers,
    has_key,
    minor_of,
    program_of,
    strategy_of,
)

_AGENT_FILES: Final = (
    "multi_turn.tool_config_path",
    "multi_turn.interaction_config_path",
    "agent.agent_loop_config_path",
)
_CONDITIONAL: Final = (
    "data.train_batch_size",
    "data.gen_batch_size",
    "trainer.use_v1",
    f"{MODEL}use_remove_padding",
    f"{MODEL}enable_gradient_checkpointing",
    f"{ROLLOUT}mode",
    keys.FREE_CACHE,
)
"""Keys that are read only if they affect the trainer in use."""


def read(settings: Settings) -> Job:
    """Parse verl settings into a job, raising UserError if they are invalid."""
    program, strategy, minor, notes = program_of(settings), strategy_of(settings), minor_of(settings), []
    settings.asked.update(_CONDITIONAL)
    n, mini = settings.count(f"{ROLLOUT}n", 1), settings.count(f"{ACTOR}ppo_mini_batch_size", 256)
    copies = _prompt_repeats(settings)
    filters = settings.flag("algorithm.filter_groups.enable")
    if program == "fully_async":
        updates = settings.count("async_training.trigger_parameter_sync_step", 4)
        prompts = mini * settings.count("async_training.require_batches", 1) * updates
        steps = settings.count("rollout.total_rollout_steps", 100, 10 * jobs.MAX_STEPS - 1) // prompts
        notes.append(Finding.detail("step_meaning", "a step is the time between two weight syncs"))
    else:
        prompts = settings.count("data.train_batch_size", 1024)
        if not filters and (minor < NEWEST or program == "recipe"):
            # verl trains on the data loader's whole batch.
            prompts = settings.count("data.gen_batch_size", 0) or prompts
        steps = settings.count("trainer.total_training_steps", 0, jobs.MAX_STEPS)
    deployment, per_node = read_deployment(settings, program, strategy, notes)
    n_samples, turns = n * copies, _turns(settings)
    max_new_tokens, max_model_len = _limits(settings, turns)
    ranks = max(1, deployment.train_gpus // deployment.trainer.cp)
    section = MEGATRON if strategy == "megatron" else f"{ACTOR}fsdp_config."
    swapped = _offloaded(settings, section)
    estimator = settings.text("algorithm.adv_estimator", "gae")
    is_dynamic = deployment.trainer.tokens_per_gpu > 0
    job = Job(
        model=_model(settings),
        batch_size=prompts * n_samples,
        n_samples=n_samples,
        mini_batches=max(1, prompts * copies // mini),
        max_new_tokens=max_new_tokens,
        max_model_len=max_model_len,
        total_steps=steps,
        gpus_per_node=per_node,
        deployment=deployment,
        fsdp=strategy not in ("megatron", "mlite", "mindspeed"),
        micro_batch_size=1 if is_dynamic else _micro_batch_size(settings, f"{ACTOR}ppo_", ranks) or 1,
        fixed=fixed_settings(settings, strategy, deployment.engines),
        stays_on_gpu=len(swapped) < 2,
        max_in_flight=prompts_in_flight(settings, deployment, prompts) * n_samples
        if program == "fully_async"
        else 0,
        **read_drafts(settings, deployment.engines),
        cost_settings=_cost_settings(settings, program, deployment.engines.is_sglang),
        learning=_read_learning(settings),
        objective=_read_objective(settings),
        assumptions=(*notes, *_assumptions(settings, program, strategy, deployment)),
        algorithm=estimator,
        turns=turns,
        logprob_batch=_logprob_batch(settings, ROLLOUT, deployment.trainer, ranks),
        reference_batch=_logprob_batch(settings, REFERENCE, deployment.trainer, ranks),
        padded=strategy == "fsdp" and is_padded(settings, MODEL, since=7),
        epochs=settings.count(f"{ACTOR}ppo_epochs", 0, 100) or 1,
        critic=_critic(settings, strategy, deployment),
        reward_model=_reward_model(settings, deployment),
        generated=settings.count("data.gen_batch_size", 0) * n_samples if filters else 0,
        filters=filters,
        swapped=swapped,
        engines_beside_trainer=True,
        own_pool=deployment.mode if _has_own_pool(settings, program) else None,
        host=verl_host(),
        peak_includes_engines=minor < 7 and settings.setting(f"{ROLLOUT}name") in ("", "vllm"),
        engines_sleep=minor < 5 or settings.flag(keys.FREE_CACHE, True) or not deployment.colocated,
    )
    return jobs.checked(
        _with_switches(job, settings, strategy), settings, "data.train_batch_size", "trainer.nnodes"
    )


def _has_own_pool(settings: Settings, program: str) -> bool:
    """Return whether the job uses an experimental verl trainer that never runs rollout on its GPUs.

    That is the default for these trainers.
    """
    if program != "fully_async":
        return program == "one_step_off"
    names = ("use_trainer_do_validate", "use_dynamic_resource_scheduling")
    return not any(is_true(settings, f"async_training.{name}") for name in names)


def _prompt_repeats(settings: Settings) -> int:
    """Return how many times Search-R1 or verl-agent repeats each prompt before forming mini-batches."""
    copies = settings.count(f"{ROLLOUT}n_agent", 0) or 1
    if _has_environments(settings) and not settings.setting("env.rollout.n").startswith("-"):
        return settings.count("env.rollout.n", 0) or 1
    return copies


def _model(settings: Settings) -> str:
    """Return the path of the policy model.

    A verl checkout's default path is only a placeholder, so it is ignored unless it refers to another key.
    """
    default = settings.release.base.get(keys.MODEL_KEY)
    is_reference = default and "${" in default.value.text
    return settings.setting(keys.MODEL_KEY) if is_reference else settings.peek(keys.MODEL_KEY)


def _has_environments(settings: Settings) -> bool:
    """Return whether the job uses verl-agent or a fork of it, whose environments run in lockstep."""
    return bool(settings.setting("env.env_name")) and any(
        key in settings or key in settings.release.base for key in ("env.rollout.n", "env.max_steps")
    )


def _turns(settings: Settings) -> Turns:
    """Read the multi-turn limits of verl's agent loop or of a fork's custom loop.

    Search-R1 and its forks give a final answer after `max_turns` tool calls.
    """
    if _has_environments(settings):
        mini = settings.count(f"{ACTOR}ppo_mini_batch_size", 256)
        return Turns(settings.count("env.max_steps", 50, jobs.MAX_TURNS), mini_batch=mini)
    if is_true(settings, f"{ROLLOUT}agent.activate_agent"):  # The agent loop of DeepEyes and its forks.
        return Turns(settings.count(f"{ROLLOUT}agent.max_turns", 0, jobs.MAX_TURNS) or jobs.UNLIMITED_TURNS)
    given = [key for key in (*settings.entries, *settings.release.base) if not key.startswith(MULTI_TURN)]
    own, size, switch = (
        next((key for key in given if re.search(rf"(^|\.){name}$", key)), "")
        for name in ("max_turns", "max_obs_length", "(do_search|enable_agent)")
    )
    if own and (size or switch) and (".agent." not in own or settings.setting(f"{ROLLOUT}mode") == "async"):
        most = settings.count(own, 0, jobs.MAX_TURNS)
        result_tokens = settings.count(size, 0, jobs.MAX_TOKENS) if size else 0
        if (not switch or settings.flag(switch, True)) and most:
            return Turns(most + 1, result_tokens)
        if not settings.flag(f"{MULTI_TURN}enable") and (own in settings or switch in settings):
            return Turns()
    has_agent = settings.text(f"{ROLLOUT}agent.default_agent_loop") not in ("", "single_turn_agent")
    # With any of these files, each dataset row may specify its own agent loop.
    has_agent |= any(settings.is_on(ROLLOUT + key) for key in _AGENT_FILES)
    has_agent &= settings.setting(f"{ROLLOUT}mode") != "sync"
    if not (settings.flag(f"{MULTI_TURN}enable") | has_agent):
        return Turns(settings.own_turns() or 1)
    assistant, user, older = (
        settings.count(f"{MULTI_TURN}max_{name}turns", 0, jobs.MAX_TURNS)
        for name in ("assistant_", "user_", "")
    )
    most = min(filter(None, (assistant or older, user + bool(user))), default=settings.own_turns())
    result_tokens = settings.count(f"{MULTI_TURN}max_tool_response_length", 256, jobs.MAX_TOKENS)
    return Turns(most or jobs.UNLIMITED_TURNS, result_tokens)


def _limits(settings: Settings, turns: Turns) -> tuple[int, int]:
    """Return the maximum response length and maximum trajectory length, in tokens."""
    prompt = settings.count("data.max_prompt_length", 512, jobs.MAX_TOKENS)
    response = settings.count("data.max_response_length", 512, jobs.MAX_TOKENS)
    own = settings.entries.get(key := f"{ROLLOUT}response_length")
    # Unless set explicitly, this key follows `data.max_response_length`.
    if own and turns.most == 1 and (own.words or own.value.place == "--set"):
        response = settings.count(key, response, jobs.MAX_TOKENS)
    start = settings.count("data.max_start_length", 0, jobs.MAX_TOKENS)
    if start and turns.most > 1 and not turns.mini_batch:
        # Search-R1 limits each turn, and truncates their total to `max_prompt_length`.
        prompt, response = start, min(prompt, response + (turns.most - 1) * (response + turns.result_tokens))
    return response, prompt + response


def _offloaded(settings: Settings, section: str) -> frozenset[str]:
    return frozenset(part for name, part in jobs.OFFLOADING.items() if is_true(settings, section + name))


def _micro_batch_size(settings: Settings, prefix: str, ranks: int) -> int:
    """Return the micro-batch size per GPU, or 0 if unset. The legacy key is a total over all ranks."""
    key, older = f"{prefix}micro_batch_size_per_gpu", f"{prefix}micro_batch_size"
    if (key in settings or older not in settings) and (own := settings.count(key, 0)):
        return own
    return -(-settings.count(older, 0) // ranks)


def _explicit_count(settings: Settings, key: str) -> int:
    """Return an integer setting if the job sets it, or 0 if it is left to inherit from another key."""
    return settings.count(key, 0, 10 * jobs.MAX_TOKENS) if settings.peek(key) else 0


def _logprob_batch(settings: Settings, section: str, trainer: Trainer, ranks: int) -> MicroBatch:
    """Read the micro-batch size of a log-prob pass. A token budget of -1 means the same as the update's."""
    key = f"{section}log_prob_use_dynamic_bsz"
    if settings.flag(key) if settings.peek(key) else trainer.tokens_per_gpu:
        return MicroBatch(tokens=_explicit_count(settings, f"{section}log_prob_max_token_len_per_gpu") or -1)
    return MicroBatch(_micro_batch_size(settings, f"{section}log_prob_", ranks) or 1)


def _critic(settings: Settings, strategy: str, deployment: Deployment) -> Scorer | None:
    is_needed = settings.text("algorithm.adv_estimator", "gae") == "gae"
    if not (settings.flag("critic.enable") if settings.peek("critic.enable") else is_needed):
        return None
    cp = settings.parallel_size("critic.ulysses_sequence_parallel_size")
    if settings.flag("critic.use_dynamic_bsz", deployment.trainer.tokens_per_gpu > 0):
        tokens = settings.count("critic.ppo_max_token_len_per_gpu", 32_768, 10 * jobs.MAX_TOKENS)
        update = MicroBatch(tokens=tokens)
        forward = MicroBatch(
            tokens=_explicit_count(settings, "critic.forward_max_token_len_per_gpu") or tokens
        )
    else:
        ranks = max(1, deployment.train_gpus // cp)
        update = MicroBatch(_micro_batch_size(settings, "critic.ppo_", ranks) or 1)
        forward = MicroBatch(_micro_batch_size(settings, "critic.forward_", ranks) or update.samples)
    sections = ("critic.model.fsdp_config.", "critic.fsdp.", "critic.megatron.")
    return Scorer(
        settings.peek("critic.model.path"),
        forward,
        update,
        strategy == "fsdp" and is_padded(settings, "critic.model.", since=8),
        settings.flag("critic.model.enable_gradient_checkpointing", True),
        cp if strategy == "fsdp" else deployment.trainer.cp,
        any(len(_offloaded(settings, each)) == 2 for each in sections),
    )


def _reward_model(settings: Settings, deployment: Deployment) -> Scorer | None:
    """Return the reward model that runs on the trainer's GPUs, or None.

    From verl 0.7, an inference engine may serve it instead.
    """
    section = next(
        (each for each in ("reward_model.", "reward.reward_model.") if settings.is_on(f"{each}enable")), ""
    )
    if not section or settings.is_on(f"{section}enable_resource_pool"):
        return None
    settings.flag(f"{section}enable")
    is_served = minor_of(settings) >= 7
    forward = MicroBatch(_micro_batch_size(settings, section, deployment.train_gpus) or 1)
    if is_served or settings.flag(f"{section}use_dynamic_bsz", deployment.trainer.tokens_per_gpu > 0):
        forward = MicroBatch(
            tokens=_explicit_count(settings, f"{section}forward_max_token_len_per_gpu") or 32_768
        )
    path = settings.peek(f"{section}model.path") or settings.peek(f"{section}model_path")
    padded = not is_served and is_padded(settings, f"{section}model.", since=7)
    return Scorer(path, forward, padded=padded, offloaded=True)


def _has_reference(settings: Settings) -> bool:
    in_reward = "algorithm.use_kl_in_reward"  # Before this key existed, verl always ran the reference model.
    return (
        settings.flag(f"{ACTOR}use_kl_loss") | settings.flag(in_reward) | (not has_key(settings, in_reward))
    )


def _cost_settings(settings: Settings, program: str, is_sglang: bool) -> dict[str, Any]:
    engine = "heterogeneous_rollout.engine."
    cost_settings: dict[str, Any] = {
        **verl_costs(minor_of(settings), fsdp=strategy_of(settings) != "megatron", is_sglang=is_sglang),
        "trainer.reference_model": _has_reference(settings),
        "cost.train.recompute_logprobs": not settings.flag(
            keys.BYPASS, program in ("fully_async", "one_step_off")
        ),
        jobs.BATCHED_TOKENS: settings.count(f"{ROLLOUT}max_num_batched_tokens", 8192, jobs.MAX_TOKENS),
        f"{engine}enable_prefix_caching": settings.flag(
            f"{ROLLOUT}enable_prefix_caching", minor_of(settings) >= 3
        ),
        "cost.rollout.expert_parallel": settings.count(f"{ROLLOUT}expert_parallel_size", 0) > 1,
        "trainer.fp8": bool(settings.text(f"{MEGATRON}override_transformer_config.fp8")),
        "trainer.expert_tensor_parallel_size": settings.count(f"{MEGATRON}expert_tensor_parallel_size", 0),
    }
    if settings.peek(order := f"{ROLLOUT}scheduling_policy") and settings.text(order) == "priority":
        cost_settings[f"{engine}scheduling_policy"] = "priority"
    if settings.text(f"{ROLLOUT}quantization") == "fp8":
        cost_settings[f"{engine}quantization"] = "fp8"
    if settings.peek(cache := f"{ROLLOUT}engine_kwargs.vllm.kv_cache_dtype").startswith("fp8"):
        cost_settings[f"{engine}kv_cache_dtype"], settings.used[cache] = "fp8", settings.peek(cache)
    if settings.flag(f"{OPTIMIZER}optimizer_cpu_offload"):
        cost_settings["trainer.optimizer.optimizer_cpu_offload"] = True
        fraction = settings.number(f"{OPTIMIZER}optimizer_offload_fraction", 1.0, 1)
        cost_settings["trainer.optimizer.optimizer_offload_fraction"] = fraction
    for prefix, section, alpha in ((f"{MODEL}lora_", MODEL, 16), (f"{MODEL}lora.", f"{MODEL}lora.", 32)):
        rank, targets = settings.count(f"{prefix}rank", 0, 512), settings.peek(f"{section}target_modules")
        cost_settings |= jobs.lora_settings(rank, targets, rank and settings.number(f"{prefix}alpha", alpha))
    return cost_settings


def _assumptions(settings: Settings, program: str, strategy: str, deployment: Deployment) -> list[str]:
    engine = settings.setting(f"{ROLLOUT}name")
    facts = {
        "the job trains, although trainer.val_only is set": is_true(settings, "trainer.val_only"),
        f"{engine} is modelled as vLLM": engine.startswith(("sglang", "trtllm", "hf")),
        f"the {strategy} trainer is modelled as Megatron or FSDP": strategy not in ("megatron", "fsdp"),
        f"{settings.peek(ENTRY)} steps like main_ppo, and has no asynchronous mode": program == "recipe",
        "CUDA graphs need vLLM 0.7 or newer": minor_of(settings) in (3, 4) and deployment.engines.eager,
        jobs.PIPELINE_AS_TP: settings.peek(ROLLOUT + keys.SIZES["pp"]) not in ("", "1"),
    }
    return list(holding(facts))


def _read_learning(settings: Settings) -> dict[str, Any]:
    keys = {"data": "data.train_files", "lr": f"{ACTOR}optim.lr", "temperature": f"{ROLLOUT}temperature"}
    prefix = next((p for p in ("", "reward.") if settings.peek(f"{p}custom_reward_function.path")), None)
    function = [settings.peek(f"{prefix}custom_reward_function.{part}") for part in ("path", "name")]
    reward = None if prefix is None else f"{function[0]}:{function[1] or 'compute_score'}"
    return learning_settings(settings, keys, lr=1e-6, reward_function=reward)


def _read_objective(settings: Settings) -> Algorithm:
    estimator = settings.text("algorithm.adv_estimator", "gae")
    loss = settings.setting(f"{ACTOR}policy_loss.loss_mode") or settings.setting(f"{ACTOR}loss_mode")
    both = coefficient(settings, f"{ACTOR}clip_ratio", 0.2)
    keys = f"{ACTOR}clip_ratio_low", f"{ACTOR}clip_ratio_high"
    # From verl 0.4, each bound has its own default, and `clip_ratio` applies only to a null bound.
    low, high = (
        coefficient(settings, key, both if minor_of(settings) < 4 or key in settings else 0.2) for key in keys
    )
    has_kl, in_reward = settings.flag(f"{ACTOR}use_kl_loss"), "algorithm.use_kl_in_reward"
    has_penalty = settings.flag(in_reward) if has_key(settings, in_reward) else not has_kl
    omitted = {
        "the entropy bonus": coefficient(settings, f"{ACTOR}entropy_coeff", 0.001 * (minor_of(settings) < 4)),
        "the KL penalty in the reward": has_penalty
        and coefficient(settings, "algorithm.kl_ctrl.kl_coef", 0.001),
        "dual clipping": loss in ("", "vanilla") and minor_of(settings) >= 4,
        "the discount": "reinforce" in estimator and coefficient(settings, "algorithm.gamma", 1) != 1,
    }
    return Algorithm(
        estimator,
        loss or "vanilla",
        is_true(settings, "algorithm.norm_adv_by_std_in_grpo", True),
        (low, high),
        # The modes that sum over a trajectory's tokens differ from the token mean only in scale.
        settings.setting(f"{ACTOR}loss_agg_mode") != "seq-mean-token-mean" and loss != "gspo",
        coefficient(settings, f"{ACTOR}kl_loss_coef", 0.001) if has_kl else 0.0,
        holding(omitted),
    )


def _with_switches(job: Job, settings: Settings, strategy: str) -> Job:
    """Return the job with `switches` listing optimizations it could enable, such as dynamic batching.

    Also fill in the job fields needed to predict their effect.
    """
    is_flash = settings.setting(f"{MODEL}override_config.attn_implementation") not in ("sdpa", "eager")
    offloads = settings.peek(f"{REFERENCE}megatron.param_offload").lower() == "true"
    if minor_of(settings) >= 7 and not settings.peek(f"{REFERENCE}megatron.param_offload"):
        offloads = "weights" in job.swapped
    switches: dict[str, Changes] = {}
    if strategy == "fsdp" or (strategy == "megatron" and minor_of(settings) >= 5):
        switches = _batching(job, settings, can_pack=is_flash) | _offloading(job, settings)
    return replace(
        job,
        switches=switches,
        fixed=job.fixed if is_flash else job.fixed | {"tokens_per_gpu"},
        reweighting=_reweighting(job, settings),
        reference_stays=strategy == "megatron" and not offloads,
        bf16_state=job.fsdp and settings.setting(f"{ACTOR}fsdp_config.model_dtype") in ("bf16", "bfloat16"),
        dense_attention=job.fsdp and not (is_flash or job.padded),
    )


def _reweighting(job: Job, settings: Settings) -> tuple[int, int]:
    """Return how micro-batching skews token loss weights, for (fixed-size, token-budget) micro-batches.

    A token's weight is its micro-batch's samples per token raised to the returned power, so 0 means no skew.

    Before verl 0.8, the loss is averaged per micro-batch. FSDP weights these averages by sample count, and
    Megatron weights them equally.
    """
    if has_engine_workers(settings):
        return 0, 0
    by_token = int(settings.setting(f"{ACTOR}loss_agg_mode") in ("", "token-mean"))
    return by_token, by_token - (not job.fsdp)


def _batching(job: Job, settings: Settings, *, can_pack: bool) -> dict[str, Changes]:
    found: dict[str, Changes] = {}
    passes = {ROLLOUT: job.logprob_batch} if job.cost_settings["cost.train.recompute_logprobs"] else {}
    passes |= {REFERENCE: job.reference_batch} if job.cost_settings["trainer.reference_model"] else {}
    if not job.deployment.trainer.tokens_per_gpu:
        size = (
            {f"{ACTOR}ppo_micro_batch_size": "null"} if settings.peek(f"{ACTOR}ppo_micro_batch_size") else {}
        )
        found |= {
            name: {**size, f"{ACTOR}ppo_micro_batch_size_per_gpu": str(factor * job.micro_batch_size)}
            for name, factor in jobs.LARGER.items()
        }
    unpadding = (f"{ACTOR}use_remove_padding", f"{MEGATRON}use_remove_padding")
    if not can_pack or any(settings.peek(key).lower() == "false" for key in unpadding):
        return found
    sections = [MODEL] * job.padded + ["critic.model."] * bool(job.critic and job.critic.padded)
    if sections:
        found[jobs.UNPADDED] = {f"{each}use_remove_padding": "True" for each in sections}
    if not job.deployment.trainer.tokens_per_gpu:
        found[jobs.DYNAMIC] = {f"{ACTOR}use_dynamic_bsz": "True"}
        if not settings.peek(f"{ACTOR}ppo_max_token_len_per_gpu"):
            found[jobs.DYNAMIC][f"{ACTOR}ppo_max_token_len_per_gpu"] = str(job.max_model_len)
    if static := [section for section, batch in passes.items() if batch and not batch.tokens]:
        values = {"use_dynamic_bsz": "True", "max_token_len_per_gpu": str(max(job.max_model_len, 8192))}
        found[jobs.DYNAMIC_PASSES] = {
            f"{each}log_prob_{key}": values[key] for each in static for key in values
        }
    if minor_of(settings) >= 4 and not settings.is_on(key := f"{MODEL}use_fused_kernels"):
        found[jobs.FUSED] = {key: "True"}
    return found


def _offloading(job: Job, settings: Settings) -> dict[str, Changes]:
    section = f"{ACTOR}fsdp_config." if job.fsdp else MEGATRON
    keys = [f"{section}{part}_offload" for part in ("param", "optimizer", *["grad"] * (not job.fsdp))]
    if len(job.swapped) == 2:
        return {jobs.RESIDENT: {key: "False" for key in keys if settings.is_on(key)}}
    if not job.fsdp and job.cost_settings["trainer.reference_model"]:
        keys.append(f"{REFERENCE}megatron.param_offload")
    return {jobs.OFFLOADED: {key: "True" for key in keys if not settings.is_on(key)}}
