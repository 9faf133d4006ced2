# pyright: standard
"""A framework-independent description of an RL training job and its deployment on GPUs."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Literal, Protocol

from libra.config.trl import GRPO, Translation
from libra.core.asynchrony import AGE, AHEAD
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.frameworks.dialect import Dialect
from libra.frameworks.options import SET, VERSION
from libra.frameworks.settings import MAX_GPUS, Changes, Release, Settings, to_number
from libra.frameworks.unmodelled import Topic

_ESTIMATORS: Final = {
    "grpo": "grpo",
    "grpo_vectorized": "grpo",
    "rloo": "rloo",
    "rloo_vectorized": "rloo",
    "reinforce_plus_plus": "reinforce_pp",
}
_OBJECTIVE: Final = (
    "loss_type",
    "importance_sampling_level",
    "scale_rewards",
    "epsilon",
    "epsilon_high",
    "beta",
)
"""The TRL settings that define the algorithm, and so cannot be dropped in translation."""
_LOSSES: Final = {
    "vanilla": "clipped",
    "default": "clipped",
    "gspo": "gspo",
    "gspo_token": "gspo",
    "cispo": "cispo",
}
"""The executor's name for each framework loss. `_ESTIMATORS` does the same for advantage estimators."""

MAX_BATCH: Final = 262_144
MAX_TOKENS: Final = 2_097_152
MAX_STEPS: Final = 100_000_000
MAX_STALENESS: Final = 64
MAX_TURNS: Final = 1_000_000
UNLIMITED_TURNS: Final = 0
PIPELINE_AS_TP: Final = "an engine with pipeline parallelism is modelled as one TP group"
BATCHED_TOKENS: Final = "heterogeneous_rollout.engine.max_num_batched_tokens"
OFFLOADING: Final = {"param_offload": "weights", "optimizer_offload": "optimizer"}
DYNAMIC: Final = "dynamic batching"
DYNAMIC_PASSES: Final = "dynamic batching of log-probs"
UNPADDED: Final = "padding removal"
OFFLOADED: Final = "offloading"
RESIDENT: Final = "no offloading"
FUSED: Final = "fused kernels"
LARGER: Final = {"micro-batches twice as large": 2, "micro-batches four times as large": 4}
"""Micro-batch multipliers by switch name. These names and `DYNAMIC` to `FUSED` are the keys of `Job.switches`."""


@dataclass(frozen=True, slots=True)
class Algorithm:
    """A job's advantage estimator and loss, as its framework names them. No field affects timing.

    Attributes:
        by_std: Whether GRPO divides advantages by the group's standard deviation.
        clip: How far the probability ratio may go below and above 1.
        per_token: Whether the loss weights tokens equally, rather than trajectories.
        omitted: The job's loss terms that Libra's executor does not implement.
        trl: For a TRL job, its loss and optimizer arguments, which are used instead of the other fields.
    """

    estimator: str = "grpo"
    loss: str = "vanilla"
    by_std: bool = True
    clip: tuple[float, float] = (0.2, 0.2)
    per_token: bool = True
    kl_coef: float = 0.0
    omitted: tuple[str, ...] = ()
    trl: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)

    def translated(self, num_updates: int = 1) -> Translation:
        """Translate a TRL job's loss and optimizer settings for `executor.train`.

        The result is empty for other frameworks. `num_updates` is the run's total number of optimizer steps.
        """
        translation = Translation(self.trl)
        if self.trl:
            translation.add_loss()
            translation.add_optimizer(num_updates)
        return translation

    def for_executor(self) -> dict[str, Any]:
        """Return this algorithm as the `executor.trainer.grpo` config section.

        Raises:
            UserError: If Libra's executor does not support the algorithm.
        """
        if self.trl:
            translation = self.translated()
            if refused := [why for name, why in translation.refused.items() if name in _OBJECTIVE]:
                raise UserError(refused[0])
            keys = translation.keys
            return {key.removeprefix(GRPO): keys[key] for key in keys if key.startswith(GRPO)}
        if self.estimator not in _ESTIMATORS:
            raise UserError(f"it has no built-in advantage estimator {self.estimator}")
        if self.loss not in _LOSSES:
            raise UserError(f"it has no built-in loss {self.loss}")
        if not all(map(math.isfinite, (*self.clip, self.kl_coef))):
            raise UserError("a clip bound or the KL coefficient is not known", fix=("give it with ", SET))
        advantage = _ESTIMATORS[self.estimator]
        return {
            "advantage": advantage,
            **({"normalize_advantage_std": self.by_std} if advantage == "grpo" else {}),
            "loss": _LOSSES[self.loss],
            "clip": min(1.0, self.clip[0]),  # Ratios are positive, so 1 already means no lower bound.
            "clip_high": self.clip[1],
            "loss_aggregation": "token_mean" if self.per_token else "sequence_mean",
            "kl_coef": self.kl_coef,
        }


def coefficient(settings: Settings, key: str, default: float) -> float:
    """Read a numeric hyperparameter, returning NaN if it cannot be parsed.

    It does not affect timing, so `libra advise` can proceed without it.
    """
    return to_number(settings.setting(key) or default)


def is_true(settings: Settings, key: str, default: bool = False) -> bool:
    """Read a boolean setting that does not affect timing, returning `default` if it cannot be parsed."""
    return {"true": True, "false": False}.get(settings.setting(key).lower(), default)


@dataclass(frozen=True, slots=True)
class Mode:
    """How rollout and training are scheduled relative to each other.

    Attributes:
        staleness: How many batches rollout may start ahead of training.
        in_flight: Whether generation continues across a weight update. If not, the update waits for the
            batch.
        max_age: The maximum sample age in train steps, or `NO_AGE_LIMIT`. None means equal to `staleness`.
        drops: Whether a group older than `max_age` is replaced when it finishes. If not, the trainer waits
            for it.
    """

    colocate: bool
    staleness: float = 0
    in_flight: bool = False
    sync_interval: int = 1
    max_age: int | None = None
    drops: bool = False

    def limits(self) -> dict[str, Any]:
        """Return the Libra experiment settings that impose the same staleness limits."""
        if self.max_age is None:
            return {AGE: self.staleness}
        rule = {"policies.training.on_stale": "drop_finished"} if self.drops else {}
        return {AHEAD: self.staleness, AGE: self.max_age, **rule}


@dataclass(frozen=True, slots=True)
class Trainer:
    """The trainer's parallelism and memory settings.

    Attributes:
        tokens_per_gpu: The token budget of a micro-batch, or 0 if micro-batches have a fixed number of
            samples.
        switches: The names from `Job.switches` to apply to the user's config.
    """

    tp: int = 1
    pp: int = 1
    cp: int = 1
    ep: int = 1
    recompute: Literal["none", "selective", "full"] = "full"
    tokens_per_gpu: int = 0
    switches: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Engines:
    """The settings of the rollout engines.

    Attributes:
        tp: The number of GPUs per replica.
        memory_share: The fraction of total GPU memory that an engine may use.
        max_num_seqs: The limit on running sequences, per attention rank in vLLM and per replica in SGLang.
        graph_limit: The largest per-rank batch size with a CUDA graph, or 0 for the engine's default.
        dp: The number of data-parallel attention ranks within a replica.
    """

    tp: int
    memory_share: float
    max_num_seqs: int
    eager: bool = False
    graph_limit: int = 0
    is_sglang: bool = False
    dp: int = 1

    @property
    def ranks_in_limit(self) -> int:
        """The number of attention ranks that share `max_num_seqs` and the token budget."""
        return self.dp if self.is_sglang else 1

    @property
    def rank_seqs(self) -> int:
        """The maximum number of running sequences per attention rank."""
        return -(-self.max_num_seqs // self.ranks_in_limit)


@dataclass(frozen=True, slots=True)
class Deployment:
    """The settings of a job that `libra advise` may recommend changing."""

    mode: Mode
    train_gpus: int
    rollout_gpus: int
    trainer: Trainer
    engines: Engines

    @property
    def colocated(self) -> bool:
        """Whether the trainer shares its GPUs with the engines."""
        return self.mode.colocate

    @property
    def num_gpus(self) -> int:
        """The total number of GPUs, counting shared ones once."""
        return (
            max(self.train_gpus, self.rollout_gpus)
            if self.mode.colocate
            else self.train_gpus + self.rollout_gpus
        )


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """The size of a micro-batch on one GPU.

    Attributes:
        samples: The number of samples, used if `tokens` is 0.
        tokens: The token budget, or -1 for the same budget as the policy update.
    """

    samples: int = 1
    tokens: int = 0


@dataclass(frozen=True, slots=True)
class Scorer:
    """A critic or reward model that runs on the trainer's GPUs.

    Attributes:
        model: The model's path, or "" if it has the same architecture as the policy.
        update: The micro-batch for training, or None if the model is frozen.
        padded: Whether samples are padded to the maximum length.
        cp: The context-parallel size.
    """

    model: str
    forward: MicroBatch
    update: MicroBatch | None = None
    padded: bool = False
    recompute: bool = True
    cp: int = 1
    offloaded: bool = False


@dataclass(frozen=True, slots=True)
class Turns:
    """The multi-turn settings of a job.

    Attributes:
        most: The maximum number of model turns per trajectory, or `UNLIMITED_TURNS`.
        result_tokens: The maximum length of a tool result.
        mini_batch: If nonzero, each turn is a separate sample with its own prompt, and this is the number of
            samples per update.
    """

    most: int = 1
    result_tokens: int = 0
    mini_batch: int = 0


@dataclass(frozen=True, slots=True)
class HostCosts:
    """The host-side overheads of a framework's training stages.

    Attributes:
        padded_token_s: Seconds per token to send a stage its batch, padded to the maximum length.
        offloaded_byte_s: Seconds per byte for each copy of offloaded state to or from the GPU.
        layer_s: Seconds that the GPU idles per layer of a forward pass, regardless of micro-batch size.
        sync_in_generation: Whether the logged generation time includes the weight sync, unless the log times
            the sync separately.
        reallocation_s: Seconds to reallocate memory after offloading has emptied PyTorch's cache. A forward
            pass pays this once, and an update three times.
    """

    padded_token_s: float = 0.0
    offloaded_byte_s: float = 0.0
    layer_s: float = 0.0
    sync_in_generation: bool = False
    reallocation_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Job:
    """A training job as its own framework would run it.

    Attributes:
        batch_size: The number of trajectories per train step.
        total_steps: The number of train steps, or 0 if the config does not say.
        micro_batch_size: Samples per micro-batch, used if there is no token budget.
        fixed: The settings that must not be changed, as others depend on them: field names of `Trainer` and
            `Engines`, or "rollout_tp", "engines" or "split".
        stays_on_gpu: Whether a colocated trainer keeps its state on the GPU during rollout.
        max_in_flight: The limit on concurrent trajectories, or 0 for as many as the staleness allows.
        draft_tokens: The draft length for speculative decoding.
        cost_settings: Additional Libra experiment settings for the cost model.
        learning: The dataset, reward and learning rates, for Libra's executor.
        shape: The model's dimensions, under the keys of a `config.json`.
        logprob_batch: The micro-batch of the log-prob pass, or None for the same as the update.
        reference_batch: The micro-batch of the reference model, or None for the same as the update.
        padded: Whether samples are padded to the maximum length.
        epochs: The number of training passes over each batch.
        generated: Trajectories per generation batch, or 0 for `batch_size`.
        rounds: Generation batches per train step.
        filters: Whether dynamic sampling is on, in which case it determines `rounds`.
        swapped: The state that is offloaded to the host after each stage ("weights", "optimizer").
        engines_beside_trainer: Whether a disaggregated deployment also starts engines on the trainer's GPUs,
            except in the mode `own_pool`.
        engines_sleep: Whether colocated engines release their memory during training.
        unpriced_memory: Uses of GPU memory that the estimate leaves out.
        peak_includes_engines: Whether the logged peak memory includes the engines, even when asleep, because
            they share the trainer's process.
        switches: Optional optimizations that the config does not use yet, each with the changes that enable
            it.
        reweighting: How the loss weights tokens, for fixed-size and for token-budget micro-batches. A token's
            weight is its micro-batch's samples per token raised to this power, so 0 is a mean over the whole
            mini-batch.
        reference_stays: Whether the reference model stays on the GPU.
        bf16_state: Whether FSDP keeps its weights and optimizer state in bfloat16.
        dense_attention: Whether attention spans all sequences of a packed micro-batch.
        step_tokens: If nonzero, the batch is sized to this many tokens instead of a number of samples.
        draft_model: The path of an EAGLE-3 draft model. Without this or `drafts_by_mtp`, drafts use n-grams.
        with_vllm: The config changes that enable vLLM in a job that has no inference engine.
        drafts_by_mtp: Whether the model's own multi-token prediction head produces the drafts.
    """

    model: str
    batch_size: int
    n_samples: int
    mini_batches: int
    max_new_tokens: int
    max_model_len: int
    total_steps: int
    gpus_per_node: int
    deployment: Deployment
    fsdp: bool
    micro_batch_size: int = 1
    fixed: frozenset[str] = frozenset()
    stays_on_gpu: bool = False
    max_in_flight: int = 0
    draft_tokens: int = 0
    cost_settings: Mapping[str, Any] = field(default_factory=dict)
    learning: Mapping[str, Any] = field(default_factory=dict)
    shape: Mapping[str, Any] = field(default_factory=dict)
    assumptions: tuple[str, ...] = ()
    algorithm: str = "grpo"
    turns: Turns = Turns()
    logprob_batch: MicroBatch | None = None
    reference_batch: MicroBatch | None = None
    padded: bool = False
    epochs: int = 1
    critic: Scorer | None = None
    reward_model: Scorer | None = None
    generated: int = 0
    rounds: float = 1.0
    filters: bool = False
    swapped: frozenset[str] = frozenset()
    engines_beside_trainer: bool = False
    engines_sleep: bool = True
    unpriced_memory: tuple[Finding, ...] = ()
    host: HostCosts = HostCosts()
    peak_includes_engines: bool = False
    objective: Algorithm = field(default_factory=Algorithm)
    switches: Mapping[str, Changes] = field(default_factory=dict)
    reweighting: tuple[int, int] = (0, 0)
    reference_stays: bool = False
    bf16_state: bool = False
    dense_attention: bool = False
    step_tokens: int = 0
    draft_model: str = ""
    own_pool: Mode | None = None
    with_vllm: Changes = field(default_factory=dict)
    drafts_by_mtp: bool = False

    @property
    def draft_method(self) -> str:
        """The value of `speculation.method` that models the job's speculative decoding."""
        return "mtp" if self.drafts_by_mtp else "eagle3" if self.draft_model else "ngram"

    def shares_gpus(self, mode: Mode) -> bool:
        """Return whether rollout engines run on the trainer's GPUs in the given mode."""
        return mode.colocate or (self.engines_beside_trainer and mode != self.own_pool)


class Framework(Protocol):
    """The interface of a module that reads and edits the configs of one RL framework.

    Attributes:
        NAME: The framework's display name.
        CLUSTER_KEYS: The config keys for the number of nodes and the GPUs per node.
        NOT_MODELLED: By topic, a regex for `key=value` settings that affect speed but are not modelled.
    """

    NAME: str
    DIALECT: Dialect
    MODEL_KEY: str
    CLUSTER_KEYS: tuple[str, str]
    NOT_MODELLED: dict[Topic, str]

    def release(
        self, settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None
    ) -> Release:
        """Determine which release of the framework runs the job.

        Args:
            folders: The directories that contain the job's config file.
            version: The (major, minor) version given by the user, if any.
        """
        ...

    def refusals(self, settings: Settings, job: Job) -> list[str]:
        """Return a message for each of the framework's own assertions that the settings would fail."""
        ...

    def read(self, settings: Settings) -> Job:
        """Parse the settings into a job, raising UserError if they are invalid."""
        ...

    def modes(self, settings: Settings, job: Job, staleness: float) -> list[Mode]:
        """Return the scheduling modes that the framework supports for this job and staleness bound."""
        ...

    def changes(self, settings: Settings, job: Job, wanted: Deployment) -> Changes:
        """Return the config changes that give the job the `wanted` deployment."""
        ...


def only_release(name: str, version: tuple[int, int] | None) -> Release:
    """Return the release of a framework for which Libra supports just one version.

    Raises:
        UserError: If `version` names a different one.
    """
    number = name.rpartition(" ")[2]
    if version is not None and not f"{number}.".startswith(f"{version[0]}.{version[1]}."):
        raise UserError(f"only the keys of {name} are known; leave it out", place=VERSION)
    return Release(name=name)


def checked(job: Job, settings: Settings, batch_key: str, gpus_key: str) -> Job:
    """Return the job after checking its total batch size and GPU count.

    Settings that are each valid on their own can exceed a limit together.

    Raises:
        UserError: If either exceeds its limit. The error points to `batch_key` or `gpus_key`.
    """
    if (size := max(job.batch_size, job.generated)) > MAX_BATCH:
        raise settings.error(
            batch_key, f"{size:,} trajectories a step exceed the limit of {MAX_BATCH:,}; give fewer"
        )
    if job.deployment.num_gpus > MAX_GPUS:
        raise settings.error(
            gpus_key, f"{job.deployment.num_gpus:,} GPUs exceed the limit of {MAX_GPUS:,}; give fewer"
        )
    return job


def nodes_of(num_gpus: int, gpus_per_node: int) -> tuple[int, int]:
    """Return the number of nodes and the GPUs per node that provide `num_gpus`.

    Raises:
        UserError: If the GPUs span several nodes without filling all of them.
    """
    if num_gpus > gpus_per_node and num_gpus % gpus_per_node:
        raise UserError(f"{num_gpus} GPUs do not fill whole nodes of {gpus_per_node}; give a multiple")
    return max(1, num_gpus // gpus_per_node), min(num_gpus, gpus_per_node)


def changed_fields(before: object, after: object, keys: Mapping[str, str]) -> Changes:
    """Return the new values of the fields that differ, under the config keys that `keys` maps them to."""
    return {
        key: str(getattr(after, name))
        for name, key in keys.items()
        if getattr(before, name) != getattr(after, name)
    }


def use_all(settings: Settings, *prefixes: str) -> None:
    """Mark every setting whose key starts with one of the prefixes as used."""
    settings.used |= {key: settings.peek(key) for key in settings.entries if key.startswith(prefixes)}


def _ngram_draft_tokens(settings: Settings, prefix: str, method: str, length: str) -> int:
    """Return the draft length of n-gram speculative decoding, or 0 if it is not enabled.

    Args:
        method: The key, after `prefix`, that selects the speculation method.
        length: The key, after `prefix`, that holds the draft length.
    """
    if not settings.peek(prefix + method).lower().startswith("ngram"):
        return 0
    use_all(settings, prefix)
    return settings.count(prefix + length, 4, 32)


def draft_fields(settings: Settings, prefix: str) -> dict[str, Any]:
    """Translate vLLM's `speculative_config` into `Job` fields. Only n-gram, EAGLE-3 and MTP are modelled."""
    length = "num_speculative_tokens"
    if settings.peek(f"{prefix}method").strip("'\"").lower().endswith("mtp"):  # Such as deepseek_mtp.
        use_all(settings, prefix)
        return {"draft_tokens": settings.count(prefix + length, 1, 32), "drafts_by_mtp": True}
    if settings.peek(f"{prefix}method").lower() != "eagle3" or not (path := settings.peek(f"{prefix}model")):
        return {"draft_tokens": _ngram_draft_tokens(settings, prefix, "method", length)}
    use_all(settings, prefix)
    return {"draft_tokens": settings.count(prefix + length, 3, 32), "draft_model": path.strip("'\"")}


def sglang_draft_fields(settings: Settings, prefix: str, joint: str = "-") -> dict[str, Any]:
    """Translate SGLang's speculative decoding options into `Job` fields.

    EAGLE without a draft model path uses the model's own MTP head. Tree drafting is not modelled.

    Args:
        joint: The separator between words in the option names.
    """

    def key(name: str) -> str:
        return prefix + name.replace("-", joint)

    algorithm, path = settings.peek(key("algorithm")).upper(), settings.peek(key("draft-model-path"))
    is_mtp = algorithm in ("EAGLE", "NEXTN") and not path
    if not (is_mtp or (algorithm == "EAGLE3" and path)) or settings.peek(key("eagle-topk")) not in ("", "1"):
        length = "num-draft-tokens".replace("-", joint)
        return {"draft_tokens": _ngram_draft_tokens(settings, prefix, "algorithm", length)}
    use_all(settings, prefix)
    return {
        "draft_tokens": settings.count(key("num-steps"), 3, 32),
        "draft_model": path,
        "drafts_by_mtp": is_mtp,
    }


def with_ranks(engines: Engines, dp: int, settings: Settings, key: str) -> Engines:
    """Return a copy of `engines` with `dp` data-parallel attention ranks.

    Raises:
        UserError: If `dp` does not divide the GPUs of a replica. The error points to `key`.
    """
    if engines.tp % dp:
        raise settings.error(key, f"{dp} ranks do not divide an engine's {engines.tp} GPUs; give a divisor")
    return replace(engines, dp=dp)


def lora_settings(rank: int, targets: str, alpha: float = 32.0) -> dict[str, Any]:
    """Return the Libra experiment settings for a LoRA adapter, or an empty dict if `rank` is 0.

    Args:
        targets: The target module names, in any list syntax.
    """
    names = re.findall(r"\w+", targets)
    return {"trainer.lora": {"rank": rank, "alpha": alpha, "target_modules": names}} if rank else {}


def recompute_of(granularity: str) -> Literal["none", "selective", "full"]:
    """Translate Megatron's `recompute_granularity` into a value of `Trainer.recompute`."""
    return "full" if granularity == "full" else "selective" if granularity == "selective" else "none"


def learning_settings(settings: Settings, keys: Mapping[str, str], **known: Any) -> dict[str, Any]:
    """Collect the values for `Job.learning`, which Libra's executor needs but which do not affect timing.

    Args:
        keys: The framework's config key for each name.
        **known: Values to use for names that the config does not set.
    """
    found: dict[str, Any] = {name: text for name, key in keys.items() if (text := settings.peek(key))}
    return {name: value for name, value in (known | found).items() if value is not None}
