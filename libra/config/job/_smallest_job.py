"""Completes a real job that names no replicas: its hardware, a layout that fits, and lengths to simulate.

The simulator and the executor make the same choices. A key that the job gives is never changed.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final, cast

from libra.config._launchers import abilities_of
from libra.config._models.hub_config import locate_model
from libra.config.document import Document, apply_overrides
from libra.config.job import _this_machine
from libra.config.job._engines.state_blocks import state_blocks
from libra.config.job._executor_keys import DEFAULTS
from libra.config.job._short_keys import short_key_errors
from libra.config.job.priced_model import require_trained_model
from libra.config.planning import PLANNED, plan_settings, problem_of, workload_sizes
from libra.config.problem import ROLLOUT_TP
from libra.config.resolve import Resolved, resolve
from libra.config.schema import ClusterConfig, EngineConfig, ExperimentConfig
from libra.config.unchecked import origin_at, router_defaults, value_at
from libra.config.validate import validate
from libra.core._parts import Key
from libra.core.errors import UserError, all_of
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training.layout_search import choose_layout
from libra.cost.training.memory import AUTO_MEMORY_SHARE
from libra.planner.search import solve
from libra.planner.sharing import best_shared
from libra.workloads.preset import load_preset

CHOSEN: Final = "chosen for the job"
"""The origin of the settings that are filled in."""
_INSTANCES: Final = "heterogeneous_rollout.instances"
_PRICED: Final = "model_arch_config"
_CONTEXT: Final = "heterogeneous_rollout.max_model_len"
_NEW_TOKENS: Final = "executor.sampling.max_new_tokens"
_SEQUENCES: Final = "heterogeneous_rollout.engine.max_num_seqs"
_KEPT: Final = ("hardware_config", "cluster", "colocate", "train_gpus", _INSTANCES, _CONTEXT, _SEQUENCES)
"""What a resumed run takes from its first attempt."""
_MORE_GPUS: Final = (2, 4, 8, 16, 32, 64)
"""The cluster sizes that a refusal may name, in nodes of up to 8."""
_PROMPT_TOKENS: Final = 2048
_ASSUMED: Final = "dapo_math"
_ON_CPU: Final = {"heterogeneous_rollout.engine.block_size": 32, "executor.engines.dtype": "float32"}


def name_after_file(document: Document) -> None:
    """Give an experiment without a name that of its file."""
    if "name" not in document.tree and Path(document.source).suffix:
        document.replace("name", Path(document.source).stem, CHOSEN)


def complete_job(document: Document, stored: Mapping[str, Any] | None = None) -> list[str]:
    """Fill in the document if it is a real job without replicas, and return lines that say what was chosen.

    stored: the configuration of the run that it resumes. Raises UserError.
    """
    name_after_file(document)
    if value_at(document, _INSTANCES) is not None or value_at(document, "workload.kind") != "environment":
        return []
    if missing := short_key_errors(document) + _missing_hardware(document):
        raise all_of(missing)
    if not value_at(document, "executor.model_path"):
        return []
    require_trained_model(document)
    if stored is not None:
        _fill(document, {key: value_at(Document(dict(stored)), key) for key in _KEPT})
    _fill_hardware(document)
    _fill_concurrency(document)
    assumed = _fill_lengths(document)
    if stored is None:
        _fill(document, _layout(document), PLANNED)
    _share_prompts_on_cpu(document)
    return [
        f"note: chose {_described(resolve(document, {}).experiment)}; --show-config lists the keys",
        *assumed,
    ]


def _fill(document: Document, settings: Mapping[str, Any], origin: str = CHOSEN) -> None:
    apply_overrides(
        document, {key: each for key, each in settings.items() if value_at(document, key) is None}, origin
    )


def _missing_hardware(document: Document) -> list[UserError]:
    """The host that submits a job tells nothing about the nodes that will run it."""
    if not abilities_of(value_at(document, "executor.launcher")).spans_nodes:
        return []
    examples = {"hardware_config": "H100", "cluster": "{num_nodes: 1, gpus_per_node: 8}"}
    return [
        UserError(f"is required on a cluster, for example {key}: {example}", place=document.source, key=key)
        for key, example in examples.items()
        if key not in document.tree
    ]


def _fill_hardware(document: Document) -> None:
    if not {"hardware_config", "cluster"} <= document.tree.keys():
        gpus = [] if value_at(document, "hardware_config") == "CPU" else _this_machine.find_gpus() or []
        smallest = min(gpus, key=lambda each: each["total_gib"], default=None)
        hardware = _this_machine.hardware_of(smallest["name"], smallest["total_gib"]) if smallest else "CPU"
        _fill(
            document,
            {"hardware_config": hardware, "cluster": {"num_nodes": 1, "gpus_per_node": len(gpus) or 1}},
        )
    if value_at(document, "hardware_config") == "CPU":
        _fill(document, _ON_CPU)
        if value_at(document, "executor.trainer.dtype") is None:
            _fill(document, {"trainer.dtype": "float32"})


def _share_prompts_on_cpu(document: Document) -> None:
    """Compute a group's prompt once where Megatron trains. The gradient is the same, and a CPU loses nothing."""
    keys = ("executor.trainer.share_prompts", "executor.trainer.routing_replay")
    if value_at(document, "hardware_config") == "CPU" and not any(
        value_at(document, key) is not None for key in keys
    ):
        experiment = resolve(document, {}).experiment
        if not (experiment.trainer.fsdp or experiment.model.layers):
            _fill(document, {"trainer.share_prompts": True})


def _fill_concurrency(document: Document) -> None:
    """Train on-policy where the GPUs are shared, and let in as many trajectories as the staleness bound does."""
    if value_at(document, "colocate") is not False:
        _fill(document, {"max_head_offpolicyness": 0})
    in_flight = max(1, (_whole(document, "max_head_offpolicyness") + 1) * _whole(document, "batch_size"))
    _fill(document, {"max_concurrent_rollouts": in_flight})
    if "max_queue_length" in router_defaults(document):
        _fill(document, {"heterogeneous_rollout.scheduling.max_queue_length": in_flight})


def _whole(document: Document, key: str) -> int:
    """Return a top-level number or its default. Validation reports one that is malformed."""
    given = value_at(document, key)
    return given if type(given) is int else cast(int, ExperimentConfig.__dataclass_fields__[key].default)


def _fill_lengths(document: Document) -> list[str]:
    given: Any = value_at(document, _NEW_TOKENS)
    new_tokens = given if type(given) is int and given > 0 else cast(int, DEFAULTS[_NEW_TOKENS])
    _fill(document, {_CONTEXT: _PROMPT_TOKENS + new_tokens})
    context = value_at(document, _CONTEXT)
    if value_at(document, "workload.simulated") is not None or type(context) is not int:
        return []
    preset = load_preset(_ASSUMED).first_prompt_tokens
    if context <= preset.maximum:
        return []
    prompts = _whole(document, "total_steps") * _whole(document, "batch_size")
    assumed = {"kind": "preset", "preset": _ASSUMED, "num_prompts": max(1, prompts)}
    _fill(
        document,
        {"workload.simulated": assumed | {"max_new_tokens": new_tokens, "max_context_tokens": context}},
    )
    return [
        f"note: plans and simulations assume the lengths of the preset {_ASSUMED}, cut at {new_tokens:,} tokens; "
        "for real ones, set workload.simulated: {kind: run, path: FOLDER}",
        "note: they also assume rewards of 0 or 1, whose many equal groups most estimators skip; if your rewards "
        "are seldom equal, set cost.train.skip_equal_rewards: false, or training is simulated too fast",
    ]


def _layout(document: Document) -> dict[str, Any]:
    """Return the planner's best layout, or the first that fits if the job leaves it nothing to plan."""
    cluster = validate(ClusterConfig, document.tree["cluster"], document, ("cluster",))
    try:
        first = _first_fitting(document, cluster)
    except UserError as error:
        if not (ways := " or ".join(_what_would_fit(document, cluster))):
            raise
        located = locate_model(document.tree[_PRICED], document.folder_of((_PRICED,)))
        if (model := find_model(located)).weight_dtype != "bf16":
            raise UserError(
                f"the executor cannot train {model.name} in this precision; use its bfloat16 release",
                key="executor.model_path",
            ) from None
        raise UserError(error.statement, fix=f"the job would fit {ways}", also=error.also) from None
    if (
        cluster.num_gpus > 1
        and "train_gpus" not in document.tree
        and value_at(document, "workload.simulated")
    ):
        with suppress(UserError):  # The planner's memory model is coarser, so its plan may not fit.
            return _fitting(document, first | _planned(_tried(document, first)))
    return _fitting(document, first)


def _first_fitting(document: Document, cluster: ClusterConfig) -> dict[str, Any]:
    errors: list[UserError] = []
    for settings in _candidates(document, cluster):
        try:
            _fitting(document, settings)
            return settings
        except UserError as error:
            errors.append(error)
    raise errors[-1]


def _what_would_fit(document: Document, cluster: ClusterConfig) -> Iterator[str]:
    """Yield the changes that each make the job fit with room to spare: more GPUs, and LoRA."""

    def fits(key: str, value: Any, on: ClusterConfig) -> bool:
        changed = document.copy()
        changed.replace(key, value, CHOSEN)
        with suppress(UserError):
            experiment = _tried(changed, _first_fitting(changed, on)).experiment
            pool = experiment.trainer_pool
            smaller = replace(pool, gpu=replace(pool.gpu, memory_gib=AUTO_MEMORY_SHARE * pool.gpu.memory_gib))
            choose_layout(experiment.running_trainer, experiment.model, smaller, "trainer")
            return True
        return False

    if value_at(document, "hardware_config") == "CPU":
        return
    for count in (each for each in _MORE_GPUS if each > cluster.num_gpus):
        larger = ClusterConfig(-(-count // 8), min(count, 8))
        if fits("cluster", asdict(larger), larger):
            yield f"on {count} such GPUs"
            break
    if value_at(document, "trainer.lora") is None and fits("trainer.lora", {"rank": 16}, cluster):
        yield "with trainer: {lora: {rank: 16}}"


def _candidates(document: Document, cluster: ClusterConfig) -> Iterator[dict[str, Any]]:
    """Yield layouts with ever larger replicas. They are colocated unless the job says otherwise."""
    total, given = cluster.num_gpus, value_at(document, "train_gpus")
    colocate = value_at(document, "colocate") is not False
    train_gpus = given if type(given) is int else total if colocate else max(1, total // 2)
    free = total if colocate else total - train_gpus
    for tp in (tp for tp in ROLLOUT_TP if tp == 1 or (tp <= free and cluster.gpus_per_node % tp == 0)):
        yield {
            "colocate": colocate,
            "train_gpus": train_gpus,
            _INSTANCES: [{"tp": tp, "count": max(1, free // tp)}],
        }


def _tried(document: Document, settings: Mapping[str, Any]) -> Resolved:
    tried = document.copy()
    _fill(tried, settings, document.source)
    return resolve(tried, {})


def _fitting(document: Document, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings, with fewer sequences in an engine if vLLM needs that. Raises UserError unless they fit."""
    experiment = _tried(document, settings).experiment
    experiment.require_trainer_fits()
    rollout, model = experiment.heterogeneous_rollout, experiment.model
    longest = rollout.max_model_len
    tokens = {tp: cost.kv_capacity_tokens for tp, cost in experiment.rollout_costs().items()}
    if any(each - model.state_tokens(tp) < longest for tp, each in tokens.items()):
        raise UserError(
            f"no engine has room for a sequence of {longest:,} tokens",
            place=document.source,
            fix=("lower ", Key(_NEW_TOKENS), ", or use a smaller model or more GPUs"),
        )
    found = (
        state_blocks(model, tp, each * model.kv_bytes_per_token(tp), rollout.engine)
        for tp, each in tokens.items()
    )
    blocks = min((each for each in found if each is not None), default=None)
    if blocks is None or experiment.hardware_config == "CPU":
        return dict(settings)
    wanted = rollout.engine.max_num_seqs
    if value_at(document, _SEQUENCES) is not None and blocks < wanted:
        raise UserError(
            f"{wanted}, but vLLM needs a cache block for each sequence of this model, and no engine has more "
            f"than about {blocks}, so leave it out",
            place=origin_at(document, _SEQUENCES),
            key=_SEQUENCES,
            fix="or use more GPUs",
        )
    # A running sequence takes at least two blocks, so half as many cost nothing, and allow for an estimate's error.
    return {**settings, _SEQUENCES: max(1, blocks // 2)} if blocks < 2 * wanted else dict(settings)


def _planned(resolved: Resolved) -> dict[str, Any]:
    problem, sizes = problem_of(resolved), workload_sizes(resolved)
    if not resolved.experiment.colocate:
        return plan_settings(solve(problem, sizes).plan)
    best = best_shared(problem, sizes)
    return plan_settings(best[0]) if best else {}


def _described(experiment: ExperimentConfig) -> str:
    rollout, gpu = experiment.heterogeneous_rollout, find_gpu(experiment.hardware_config)
    engines = " and ".join(f"{each.count} x TP {each.tp}" for each in rollout.instances)
    if rollout.engine.max_num_seqs != EngineConfig().max_num_seqs:
        engines += f" of {rollout.engine.max_num_seqs} sequences"
    return (
        f"{experiment.cluster.num_gpus} x {gpu.name}; engines {engines}; trainer {experiment.train_layout()}, "
        f"{'colocated' if experiment.colocate else 'on its own GPUs'}; "
        f"staleness {experiment.max_head_offpolicyness}; a context of {rollout.max_model_len:,} tokens"
    )
