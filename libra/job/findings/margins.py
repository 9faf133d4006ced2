"""The cost model's expected error, its uncertain costs, and the margin needed to call one config faster.

A sensitivity analysis perturbs the uncertain cost estimates. Each comes with the factor by which it may be off, and
with config overrides that apply that factor.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from operator import attrgetter
from typing import Any, Final

from libra.config.schema import ExperimentConfig
from libra.core.layouts import name_of
from libra.cost.accuracy import STEP_PERCENT, cost_error
from libra.cost.hardware import find_gpu
from libra.cost.serving.step_time import ReplicaCost
from libra.job.resolved import hash_tree
from libra.migrations.tree import value_of

TOO_CLOSE: Final = "too close to call"
_FITTED_PERCENT: Final = 10.0
"""The error of a cost that was calibrated on a real run. Predictions from such costs had a median error of 7 %."""
_PLACEMENT_SHARE: Final = 2 / 3
"""The fraction of the step time error that remains when comparing two GPU placements.

In pairs of NeMo RL runs on H100, the ratio's error was 18 % and the step's was 27 %.
"""
_TP_SHARE: Final = 0.5
"""The fraction of the engine time error that remains when comparing two TP sizes.

Between TP 2 and 8 on H100, the ratio's error was 7 % and the engines' was 13 %.
"""
_HARDWARE_AND_MODEL_KEYS: Final = ("hardware_config", "model_arch_config", "cost.profile")
_PLACEMENT_KEYS: Final = ("colocate", "train_gpus")

NUM_SEEDS: Final = 2
"""The number of seeds simulated for each cost perturbation."""

TRAINING: Final = "training"
_OVERHEAD: Final = "a train step's fixed overhead"
_SYNC: Final = "the weight sync"
_CHUNKS: Final = "the wait for a chunk"
_STARTS: Final = "starting engines and trainers"

_PHASES: Final = {"decoding": (0, 1, 3), "prefill": (2,)}
"""The entries of `cost.rollout.step_time_factors` that scale each phase of an engine's work."""

_NOTABLE_SHARE: Final = 0.01
"""The fraction of a step's time below which a cost is not perturbed."""
_FITTED_FACTOR: Final = 1 + _FITTED_PERCENT / 100
_MEASURE: Final = "run {} for a few steps, and then `libra calibrate --run RUN --out costs.yaml`"
_SYNC_TIMES: Final = (
    "sync.load_fixed_s",
    "sync.publish_fixed_s",
    "sync.tensor_s",
    "sync.handover_fixed_s",
    "transition.wake_fixed_s",
    "transition.resume_s",
)
_SYNC_RATES: Final = (
    "sync.h2d_gib_per_s",
    "sync.d2h_gib_per_s",
    "sync.storage_write_gib_per_s",
    "sync.storage_read_gib_per_s",
    "sync.stream_gib_per_s",
    "sync.nic_gib_per_s",
)
_START_TIMES: Final = ("transition.start_warm_s", "transition.start_tp_extra_s", "transition.join_boot_s")


def error_of(experiment: ExperimentConfig, replicas: Iterable[ReplicaCost] = ()) -> dict[str, Any]:
    """Return the cost model's expected error, as stored under `cost_error` in a run's manifest.

    Args:
        replicas: Replica cost models to use instead of the experiment's own.
    """
    gpu, model = find_gpu(experiment.hardware_config), experiment.model
    costs = list(replicas) or experiment.rollout_costs().values()
    fitted = experiment.cost.rollout.estimates == "fitted"
    return asdict(cost_error(gpu, model, costs, training=experiment.training, fitted=fitted))


def least_certain(errors: Iterable[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the largest of several cost model errors, by overall error and then by engine error."""
    return max(errors, key=lambda error: (error["percent"], error["engine_percent"]))


def describe_error(error: Mapping[str, Any], *, training: bool) -> str:
    """Format the cost model's expected error for the `costs:` line of a report."""
    basis = {
        "measured": "engines measured",
        "checked": "engines checked against published measurements",
        "unchecked": f"never checked for {error['unchecked']}",
    }[error["basis"]]
    steps = f"{error['percent']:g} % in a whole RL step and " if training else ""
    return f"expect errors of {steps}{error['engine_percent']:g} % in the engines ({basis})"


def margin_percent(manifests: Sequence[Mapping[str, Any]], error: Mapping[str, Any]) -> float:
    """Return the minimum time difference, in percent, for calling one of two simulated configs faster.

    It is 0 if they differ only in policies, workload or number of replicas, since both then use the same cost
    estimates.

    Args:
        manifests: The manifests of the two runs.
        error: The cost model's expected error, from `error_of`.
    """
    first, second = configs = [each["config"] for each in manifests]
    step_percent, engine_percent = error["percent"], error["engine_percent"]
    if all(value_of(config, "cost.fitted_sizes") for config in configs):
        step_percent = min(step_percent, _FITTED_PERCENT)
        engine_percent = min(engine_percent, _FITTED_PERCENT)
    if any(value_of(first, key) != value_of(second, key) for key in _HARDWARE_AND_MODEL_KEYS):
        return step_percent
    trainers = [value_of(dict(each), "job.trainer") or each["config"].get("trainer") for each in manifests]
    if trainers[0] != trainers[1] or any(
        value_of(first, key) != value_of(second, key) for key in _PLACEMENT_KEYS
    ):
        return round(_PLACEMENT_SHARE * step_percent)
    sizes = [
        {name_of(each) for each in value_of(config, "heterogeneous_rollout.instances") or ()}
        for config in configs
    ]
    return _TP_SHARE * engine_percent if sizes[0] != sizes[1] else 0.0


def is_timed(metric: str) -> bool:
    """Return whether a metric is a time or a rate, and so is subject to cost model error."""
    return metric.endswith(("_s", "_per_h", "_hours"))


@dataclass(frozen=True, slots=True)
class UncertainCost:
    """One cost estimate of a job, such as prefill time, that may be too high or too low by `factor`.

    Attributes:
        identity: A hash that matches between jobs that use the same estimate, and so have the same error.
        doubt: What `factor` is based on, such as "fitted to a run".
        measure: Instructions for measuring the cost.
        layout: The trainer's parallel layout, if this is the training cost.
        family: Like `identity`, but ignoring TP size, since an engine cost's error is similar at all sizes.
    """

    name: str
    identity: str
    factor: float
    doubt: str
    measure: str
    layout: str = ""
    family: str = ""


Move = tuple[UncertainCost, dict[str, Any]]
"""A cost perturbation: an uncertain cost, and the config overrides that scale it up by its factor."""


def notable_costs(experiment: ExperimentConfig, metrics: Mapping[str, float]) -> set[str]:
    """Return the names of the costs, besides decoding and prefill, that notably affect a run's time."""
    cost, notable = experiment.cost, set[str]()
    wait_s = (
        cost.rollout.resubmission_wait_s * metrics["num_aborted_turns"] / max(1, metrics["num_trajectories"])
    )
    if wait_s > _NOTABLE_SHARE * metrics["trajectory_latency_p50_s"]:
        notable.add(_CHUNKS)
    if not experiment.training:
        return notable
    notable.add(TRAINING)
    least_s = _NOTABLE_SHARE * metrics["step_s"]
    if experiment.stream_training or cost.train.fixed_s > least_s:
        notable.add(_OVERHEAD)
    if metrics["sync_s"] > least_s or metrics["gpu_sync_share"] > _NOTABLE_SHARE:
        notable.add(_SYNC)
    if metrics["num_plan_changes"] > 0 or metrics["gpu_lent_share"] > 0:
        notable.add(_STARTS)
    return notable


def notable_in_any(runs: Iterable[tuple[ExperimentConfig, Mapping[str, float]]]) -> set[str]:
    """Return the names of the costs that take a significant fraction of time in any of the runs.

    A sensitivity analysis scales each of them in every run, because a shared error may cancel out when runs
    are compared.
    """
    return {name for experiment, metrics in runs for name in notable_costs(experiment, metrics)}


def moves_of(experiment: ExperimentConfig, notable: Collection[str]) -> list[Move]:
    """Return the costs to vary in a sensitivity analysis, each with config overrides that raise it.

    They are decoding and prefill at each TP size, plus the costs named in `notable`.
    """
    others = [each for each in _other_perturbations(experiment) if each[0].name in notable]
    return [*_engine_perturbations(experiment), *others]


def _identity(experiment: ExperimentConfig, *parts: object) -> str:
    gpu = find_gpu(experiment.hardware_config)
    return hash_tree([repr(gpu), experiment.model.name, *map(str, parts)])[:12]


def _engine_perturbations(experiment: ExperimentConfig) -> Iterator[Move]:
    rollout = experiment.cost.rollout
    for tp, replica in sorted(experiment.rollout_costs().items()):
        error = error_of(experiment, [replica])
        factor = 1 + error["engine_percent"] / 100
        basis = f"never checked for {error['unchecked']}" if error["unchecked"] else error["basis"]
        if experiment.cost.fitted_sizes and tp in rollout.step_time_factors:
            factor, basis = min(factor, _FITTED_FACTOR), "fitted to a run"
        model = experiment.model
        measure = _MEASURE.format(f"the job with replicas of TP {tp}")
        factors = {size: list(rollout.factors_at(size)) for size in rollout.step_time_factors}
        for phase, entries in _PHASES.items():
            family = _identity(experiment, phase, model.weight_dtype, model.kv_dtype)
            identity = _identity(experiment, family, tp, replica.attention_ranks, factor)
            raised = [
                min(factor * each, 100.0) if entry in entries else each
                for entry, each in enumerate(rollout.factors_at(tp))
            ]
            cost = UncertainCost(f"{phase} at TP {tp}", identity, factor, basis, measure, family=family)
            yield cost, {"cost.rollout.step_time_factors": factors | {tp: raised}}


def _other_perturbations(experiment: ExperimentConfig) -> Iterator[Move]:
    def cost(name: str, factor: float, doubt: str, *parts: object, layout: str = "") -> UncertainCost:
        if experiment.cost.fitted_sizes and name in (TRAINING, _OVERHEAD, _SYNC):
            factor, doubt = _FITTED_FACTOR, "fitted to a run"
        identity = _identity(experiment, name, factor, *parts)
        return UncertainCost(name, identity, factor, doubt, _MEASURE.format("the job"), layout)

    def scaled(keys: Collection[str], factor: float) -> dict[str, Any]:
        return {f"cost.{key}": factor * attrgetter(key)(experiment.cost) for key in keys}

    chunks = cost(_CHUNKS, 2.0, "fitted to one run on an H200")
    yield chunks, scaled(["rollout.resubmission_wait_s"], chunks.factor)
    if not experiment.training:
        return
    layout = experiment.train_layout()
    sizes = f"TP {layout.tp}, PP {layout.pp}, CP {layout.cp}, EP {layout.ep}"
    doubt = "the error of published steps"
    training = cost(TRAINING, 1 + STEP_PERCENT / 100, doubt, layout.implementation, layout=sizes)
    yield training, scaled(["train.time_factor"], training.factor)
    overhead = cost(_OVERHEAD, 3.0, "assumed")
    yield overhead, scaled(["train.fixed_s"], overhead.factor)
    sync = cost(_SYNC, 1.5, "partly assumed", experiment.cost.sync.mode, experiment.colocate)
    network = {"cost.sync.network_gib_per_s": experiment.sync_cost().network_gib_per_s / sync.factor}
    yield sync, scaled(_SYNC_TIMES, sync.factor) | scaled(_SYNC_RATES, 1 / sync.factor) | network
    starts = cost(_STARTS, 2.0, "measured on one machine")
    yield starts, scaled(_START_TIMES, starts.factor)
