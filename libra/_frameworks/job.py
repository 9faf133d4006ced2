# pyright: standard
"""A training job in terms that all frameworks share: what it computes, and how it is set up on the GPUs."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Literal, Protocol

from libra._frameworks.algorithm import Algorithm
from libra._frameworks.dialect import Dialect
from libra._frameworks.options import VERSION
from libra._frameworks.settings import MAX_GPUS, Changes, Release, Settings
from libra.core._asynchrony import AGE, AHEAD
from libra.core.errors import UserError

MAX_BATCH: Final = 262_144
MAX_TOKENS: Final = 2_097_152
MAX_STEPS: Final = 100_000_000
MAX_STALENESS: Final = 64
MAX_TURNS: Final = 1_000_000
UNLIMITED_TURNS: Final = 0
PIPELINE_AS_TP: Final = "an engine with pipeline parallelism is priced as one TP group"
BATCHED_TOKENS: Final = "heterogeneous_rollout.engine.max_num_batched_tokens"
OFFLOADING: Final = {"param_offload": "weights", "optimizer_offload": "optimizer"}
DYNAMIC: Final = "dynamic batching"
DYNAMIC_PASSES: Final = "dynamic batching of log-probs"
UNPADDED: Final = "padding removal"
OFFLOADED: Final = "offloading"
RESIDENT: Final = "no offloading"
FUSED: Final = "fused kernels"
LARGER: Final = {"micro-batches twice as large": 2, "micro-batches four times as large": 4}
"""With the names above it, the switches that a framework may offer in `Job.switches`."""


@dataclass(frozen=True, slots=True)
class Mode:
    """How rollout and training take turns. staleness: the batches that start ahead.

    in_flight: responses continue across a weight update; otherwise the update waits for the batch.
    max_age: the age limit in train steps, or `NO_AGE_LIMIT`; None where it equals `staleness`. drops: a group beyond
    it is replaced once it has finished; otherwise the trainer waits for it.
    """

    colocate: bool
    staleness: float = 0
    in_flight: bool = False
    sync_interval: int = 1
    max_age: int | None = None
    drops: bool = False

    def limits(self) -> dict[str, Any]:
        """Return the settings of a Libra experiment with the same limits."""
        if self.max_age is None:
            return {AGE: self.staleness}
        rule = {"policies.training.on_stale": "drop_finished"} if self.drops else {}
        return {AHEAD: self.staleness, AGE: self.max_age, **rule}


@dataclass(frozen=True, slots=True)
class Trainer:
    """The trainer's layout. tokens_per_gpu: its micro-batch as a token budget; 0 if it counts samples.

    switches: those of `Job.switches` that are applied to the user's file.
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
    """The rollout engines. tp: GPUs of one replica. memory_share: of the whole GPU.

    graph_limit: the largest batch of a rank with a CUDA graph; 0 for the engine's default. dp: the data-parallel
    attention ranks among a replica's GPUs. max_num_seqs: of each such rank in vLLM, and of all together in SGLang.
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
        """The attention ranks that share `max_num_seqs` and the token budget."""
        return self.dp if self.is_sglang else 1

    @property
    def rank_seqs(self) -> int:
        """The sequences that one attention rank runs at most."""
        return -(-self.max_num_seqs // self.ranks_in_limit)


@dataclass(frozen=True, slots=True)
class Deployment:
    """Everything that the advice may change."""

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
        """All GPUs."""
        return (
            max(self.train_gpus, self.rollout_gpus)
            if self.mode.colocate
            else self.train_gpus + self.rollout_gpus
        )


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """What one GPU takes in a pass: a budget of tokens, or else a number of samples. -1 is the update's budget."""

    samples: int = 1
    tokens: int = 0


@dataclass(frozen=True, slots=True)
class Scorer:
    """A critic or a reward model on the trainer's GPUs. model: its path; empty for one like the policy.

    update: None if it is not trained. padded: samples are padded to the longest allowed. cp: as in `Trainer`.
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
    """most: model turns of a trajectory, or `UNLIMITED_TURNS`. result_tokens: the limit of a tool's result.

    mini_batch: unless 0, each turn is a sample with a prompt of its own, and an update takes so many.
    """

    most: int = 1
    result_tokens: int = 0
    mini_batch: int = 0


@dataclass(frozen=True, slots=True)
class HostCosts:
    """What a framework's stages spend on the host.

    padded_token_s: for sending a stage its batch, padded to the longest allowed. offloaded_byte_s: for each copy.
    layer_s: for which the GPU waits at each layer of a forward pass, whatever the micro-batch holds.
    sync_in_generation: a log's timer of generation includes the weight sync, unless that has its own.
    eager: on the fitted `cost.rollout.eager_factor`, of a dense model and of a MoE.
    reallocation_s: offloading empties PyTorch's cache, so a forward pass allocates anew, and an update three times.
    """

    padded_token_s: float = 0.0
    offloaded_byte_s: float = 0.0
    layer_s: float = 0.0
    sync_in_generation: bool = False
    eager: tuple[float, float] = (1.0, 1.0)
    reallocation_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Job:
    """A job as its framework would run it.

    batch_size: trajectories of a step. total_steps: 0 if the file does not tell. micro_batch_size: samples, without
    a token budget. fixed: fields of `Trainer` and `Engines` that other settings depend on. stays_on_gpu: a colocated
    trainer keeps its state there during rollout. max_in_flight: trajectories; 0 for what the staleness allows.
    draft_tokens: of speculation. priced: further keys of a Libra experiment. learning: data, reward and
    rates for Libra's executor. shape: keys of a `config.json`. not_in_executor: a reason to leave that out.

    logprob_batch, reference_batch: of forward passes; None for the update's. padded: see `Scorer`. epochs: passes
    over the batch. generated: trajectories of a generation batch; 0 for `batch_size`. rounds: such batches in a
    step. filters: dynamic sampling sets the rounds. swapped: what moves to the host after each stage.
    engines_beside_trainer: a split starts engines on the trainer's GPUs too, unless its mode is `own_pool`.
    engines_sleep: colocated engines free their memory for training.
    unpriced_memory: what takes GPU memory and is not estimated. peak_includes_engines: they share the trainer's
    process, so a logged peak counts their memory even while they sleep.

    switches: the settings of each switch that the file does not use yet. reweighting: for micro-batches of samples
    and of tokens, the power of a micro-batch's samples per token by which the loss weighs its tokens; 0 if the loss
    is a mean over the whole mini-batch. reference_stays: on the GPU. bf16_state: FSDP keeps its weights and optimizer
    in bfloat16. dense_attention: it spans all sequences of a packed micro-batch. step_tokens: unless 0, a step takes
    as many samples as have so many tokens. draft_model: an EAGLE-3 draft. drafts_by_mtp: the model's own head
    drafts. Without either, n-grams do. with_vllm: the settings that give a job without an engine one.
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
    priced: Mapping[str, Any] = field(default_factory=dict)
    learning: Mapping[str, Any] = field(default_factory=dict)
    shape: Mapping[str, Any] = field(default_factory=dict)
    not_in_executor: str = ""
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
    unpriced_memory: tuple[str, ...] = ()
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
        """The `speculation.method` that prices its drafts."""
        return "mtp" if self.drafts_by_mtp else "eagle3" if self.draft_model else "ngram"

    def shares_gpus(self, mode: Mode) -> bool:
        """Return whether the trainer's GPUs hold engines in this mode."""
        return mode.colocate or (self.engines_beside_trainer and mode != self.own_pool)


class Framework(Protocol):
    """What a module that reads one framework provides. NAME: as it stands in an answer.

    CLUSTER_KEYS: those of the number of nodes and of the GPUs of each. NOT_MODELLED: by topic, the pattern of a
    `key=value` that affects speed and is not priced.
    """

    NAME: str
    DIALECT: Dialect
    MODEL_KEY: str
    CLUSTER_KEYS: tuple[str, str]
    NOT_MODELLED: dict[str, str]

    def release(
        self, settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None
    ) -> Release:
        """Return the version that runs the job. folders: where its file lies. version: the user's word for it."""
        ...

    def refusals(self, settings: Settings, job: Job) -> list[str]:
        """Return the framework's own assertions that these settings fail."""
        ...

    def read(self, settings: Settings) -> Job:
        """Return the job. Raises UserError."""
        ...

    def modes(self, settings: Settings, job: Job, staleness: float) -> list[Mode]:
        """Return the modes with this staleness bound that the framework offers for the job."""
        ...

    def changes(self, settings: Settings, job: Job, wanted: Deployment) -> Changes:
        """Return the settings that set the job up as `wanted`."""
        ...


def only_release(name: str, version: tuple[int, int] | None) -> Release:
    """Return the one release whose keys are known. Raises UserError if the user names another."""
    number = name.rpartition(" ")[2]
    if version is not None and not f"{number}.".startswith(f"{version[0]}.{version[1]}."):
        raise UserError(f"only the keys of {name} are known; leave it out", place=VERSION)
    return Release(name=name)


def checked(job: Job, settings: Settings, batch_key: str, gpus_key: str) -> Job:
    """Return the job. Raises UserError if sizes that are allowed by themselves exceed a limit together."""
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
    """Return the number of nodes and the GPUs of each. Raises UserError for more than a node that fills none."""
    if num_gpus > gpus_per_node and num_gpus % gpus_per_node:
        raise UserError(f"{num_gpus} GPUs do not fill whole nodes of {gpus_per_node}; give a multiple")
    return max(1, num_gpus // gpus_per_node), min(num_gpus, gpus_per_node)


def changed_fields(before: object, after: object, keys: Mapping[str, str]) -> Changes:
    """Return the new values of the fields that differ, under the framework's keys."""
    return {
        key: str(getattr(after, name))
        for name, key in keys.items()
        if getattr(before, name) != getattr(after, name)
    }


def use_all(settings: Settings, *prefixes: str) -> None:
    """Count the keys that begin so as read."""
    settings.used |= {key: settings.peek(key) for key in settings.entries if key.startswith(prefixes)}


def ngram_draft_tokens(settings: Settings, prefix: str, method: str, length: str) -> int:
    """Return the draft length of n-gram speculation; else 0."""
    if not settings.peek(prefix + method).lower().startswith("ngram"):
        return 0
    use_all(settings, prefix)
    return settings.count(prefix + length, 4, 32)


def draft_fields(settings: Settings, prefix: str) -> dict[str, Any]:
    """Return the job's fields for vLLM's `speculative_config`, of which n-grams, EAGLE-3 and MTP are priced."""
    length = "num_speculative_tokens"
    if settings.peek(f"{prefix}method").strip("'\"").lower().endswith("mtp"):  # as in deepseek_mtp
        use_all(settings, prefix)
        return {"draft_tokens": settings.count(prefix + length, 1, 32), "drafts_by_mtp": True}
    if settings.peek(f"{prefix}method").lower() != "eagle3" or not (path := settings.peek(f"{prefix}model")):
        return {"draft_tokens": ngram_draft_tokens(settings, prefix, "method", length)}
    use_all(settings, prefix)
    return {"draft_tokens": settings.count(prefix + length, 3, 32), "draft_model": path.strip("'\"")}


def sglang_draft_fields(settings: Settings, prefix: str, joint: str = "-") -> dict[str, Any]:
    """Return the job's fields for SGLang's options of speculation. joint: what joins the words of their names.

    Without a draft's path, SGLang's EAGLE runs the model's own head. A tree of drafts is not priced.
    """

    def key(name: str) -> str:
        return prefix + name.replace("-", joint)

    algorithm, path = settings.peek(key("algorithm")).upper(), settings.peek(key("draft-model-path"))
    is_mtp = algorithm in ("EAGLE", "NEXTN") and not path
    if not (is_mtp or (algorithm == "EAGLE3" and path)) or settings.peek(key("eagle-topk")) not in ("", "1"):
        length = "num-draft-tokens".replace("-", joint)
        return {"draft_tokens": ngram_draft_tokens(settings, prefix, "algorithm", length)}
    use_all(settings, prefix)
    return {
        "draft_tokens": settings.count(key("num-steps"), 3, 32),
        "draft_model": path,
        "drafts_by_mtp": is_mtp,
    }


def with_ranks(engines: Engines, dp: int, settings: Settings, key: str) -> Engines:
    """Return the engines with so many attention ranks, which `key` gave. Raises UserError."""
    if engines.tp % dp:
        raise settings.error(key, f"{dp} ranks do not divide an engine's {engines.tp} GPUs; give a divisor")
    return replace(engines, dp=dp)


def lora_settings(rank: int, targets: str, alpha: float = 32.0) -> dict[str, Any]:
    """Return the experiment's keys for an adapter of this rank; none for 0. targets: names in any list syntax."""
    names = re.findall(r"\w+", targets)
    return {"trainer.lora": {"rank": rank, "alpha": alpha, "target_modules": names}} if rank else {}


def recompute_of(granularity: str) -> Literal["none", "selective", "full"]:
    """Translate Megatron's `recompute_granularity`."""
    return "full" if granularity == "full" else "selective" if granularity == "selective" else "none"


def learning_settings(settings: Settings, keys: Mapping[str, str], **known: Any) -> dict[str, Any]:
    """Return the values for Libra's executor that the file gives, by the names in `keys`. They affect no time."""
    found: dict[str, Any] = {name: text for name, key in keys.items() if (text := settings.peek(key))}
    return {name: value for name, value in (known | found).items() if value is not None}
