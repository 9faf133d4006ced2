"""The trainer's settings, their validation and a memory estimate. Loads no torch.

In a run, the layout and memory settings come from the experiment's section `trainer` (`executor.startup.trainer`).
"""

import dataclasses
import importlib.util
import json
import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, Self

from executor.trainer._models.shape import ModelShape
from libra.config.job._algorithm import check_name, traits_of
from libra.core.errors import UserError
from libra.cost._lora import LoraConfig
from libra.cost.hardware import Gpu
from libra.cost.training._keys import TrainerKeys, positional_order
from libra.cost.training.layout import Recompute, TrainLayout, check_layout
from libra.cost.training.layout_search import TrainerOptimizerConfig
from libra.cost.training.memory import footprint_of, train_memory

_RELEASED_OPTIMIZER: Final = positional_order(
    "lr beta1 beta2 eps weight_decay clip_grad use_precision_aware_optimizer optimizer_cpu_offload "
    "optimizer_offload_fraction use_distributed_optimizer lr_warmup_steps"
)
_RELEASED: Final = positional_order(
    "train_tp_size train_pp_size train_dp_size micro_batch_size dtype max_seq_length_tokens optimizer grpo seed "
    "recompute attention logits_chunk_tokens train_cp_size train_ep_size train_etp_size sequence_parallel "
    "micro_batch_tokens recompute_layers routing_replay share_prompts"
)


@dataclass(frozen=True, slots=True)
class OptimizerConfig(TrainerOptimizerConfig, _RELEASED_OPTIMIZER):
    """Adam with decoupled weight decay (none on norms and biases). Keys of `trainer.optimizer` are aliases here."""

    lr: float = 1e-6
    """Learning rate at the end of the warm-up."""
    beta1: float = 0.9
    """Decay rate of Adam's first moment."""
    beta2: float = 0.95
    """Decay rate of Adam's second moment."""
    eps: float = 1e-8
    """Constant added to Adam's denominator."""
    weight_decay: float = 0.0
    """Weight decay per step, as a multiple of the learning rate."""
    clip_grad: float = 1.0
    """Largest global gradient norm, 0 for no clipping."""
    optimizer_offload_fraction: float = 0.0
    """Alias of `trainer.optimizer.optimizer_offload_fraction`, whose default applies."""
    use_distributed_optimizer: bool = False
    """Alias of `trainer.optimizer.use_distributed_optimizer`, whose default applies."""
    lr_warmup_steps: int = 0
    """Train step n runs at lr x n / lr_warmup_steps until that reaches lr; 0 for no warm-up."""
    lr_schedule: Literal["constant", "linear", "cosine"] = "constant"
    """How the learning rate falls from `lr` to `min_lr` after the warm-up."""
    lr_decay_steps: int = 0
    """Steps after which it has reached `min_lr`, the warm-up included; 0 means at the end of the run."""
    min_lr: float = 0.0
    """Learning rate at the end of the schedule."""

    def __post_init__(self) -> None:
        if self.lr < 0 or self.eps <= 0 or self.weight_decay < 0 or self.clip_grad < 0:
            raise ValueError(
                "lr, weight_decay and clip_grad must not be negative, and eps must be positive, got "
                f"lr={self.lr}, eps={self.eps}, weight_decay={self.weight_decay}, clip_grad={self.clip_grad}"
            )
        if not (0 <= self.beta1 < 1 and 0 <= self.beta2 < 1):
            raise ValueError(
                f"beta1 and beta2 must lie in [0, 1), got beta1={self.beta1}, beta2={self.beta2}"
            )
        TrainerOptimizerConfig.__post_init__(self)
        for name in ("lr_warmup_steps", "lr_decay_steps"):
            if (value := getattr(self, name)) < 0:
                raise ValueError(f"{name} must be 0 or more, not {value}")
        if not 0 <= self.min_lr <= self.lr:
            raise ValueError(f"min_lr must lie between 0 and lr, {self.lr:g}, not {self.min_lr:g}")
        if self.lr_schedule == "constant" and (self.min_lr or self.lr_decay_steps):
            raise ValueError(
                "lr_schedule is constant, so min_lr and lr_decay_steps have no effect; set linear or cosine"
            )

    def lr_at(self, step: int, from_zero: bool = False) -> float:
        """The learning rate of a step, counted from 1 over all attempts. from_zero: the warm-up begins at 0."""
        warmup = self.lr_warmup_steps
        if step - from_zero < warmup:
            return self.lr * (step - from_zero) / warmup
        if self.lr_schedule == "constant":
            return self.lr
        done = min(1.0, max(0, step - 1 - warmup) / max(1, self.lr_decay_steps - warmup))
        left = 1 - done if self.lr_schedule == "linear" else (1 + math.cos(math.pi * done)) / 2
        return self.min_lr + (self.lr - self.min_lr) * left


@dataclass(frozen=True, slots=True)
class GrpoConfig:
    """The loss, and how many optimizer steps a batch makes."""

    clip: float = 0.2
    """The probability ratio is clipped from below at 1 - clip."""
    clip_high: float | None = None
    """The probability ratio is clipped from above at 1 + clip_high; null uses `clip`."""
    kl_coef: float = 0.0
    """Weight of the k3 estimate of KL(policy || start weights); 0 loads no reference model."""
    loss_aggregation: Literal["token_mean", "sequence_mean"] = "sequence_mean"
    """Average the loss over all tokens, or within each trajectory and then over trajectories."""
    recompute_logprobs: bool = True
    """Take old log-probs from the trainer's own forward pass (ratio 1) and weight each token by the trainer-to-engine
    probability ratio; false uses the engine's log-probs."""
    importance_cap: float | None = 2.0
    """Upper limit of the trainer-to-engine importance weight; null disables the weighting."""
    max_empty_batches: int = 5
    """Stop the run after this many consecutive batches in which every group has equal rewards."""
    normalize_advantage_std: bool = True
    """Divide a group's advantages by the standard deviation of its rewards."""
    mini_batches: int = 1
    """Optimizer steps per batch, each on its own groups; `clip` acts from the second on."""
    advantage: str = "grpo"
    """The advantage estimator: `grpo`, `dr_grpo`, `rloo`, `reinforce_pp`, or your own as `file.py:function` or
    `package.module:function`."""
    loss: str = "clipped"
    """The policy loss: `clipped`, `gspo`, `cispo`, or your own. `gspo` and `cispo` have
    their own default clip range."""
    convention: Literal["libra", "trl"] = "libra"
    """With `trl`, gradients and updates are TRL's: GRPO divides by the sample standard deviation plus 1e-4, groups of
    equal rewards count in the mean and for the KL term, a zero gradient still makes an optimizer step, and the
    schedule counts optimizer steps and warms up from 0."""
    kl_importance_weight: bool = False
    """Multiply the KL term by the probability ratio, which makes its gradient that of the reverse KL."""
    fixed_length_tokens: int = 0
    """With `sequence_mean`, divide a trajectory's loss by this instead of its length, as Dr. GRPO does; 0 for off."""

    def __post_init__(self) -> None:
        if self.mini_batches < 1:
            raise ValueError(f"mini_batches must be at least 1, got {self.mini_batches}")
        check_name("advantage", self.advantage)
        check_name("loss", self.loss)
        is_unbounded = self.clip == 1 and self.loss != "clipped"
        if not (0 < self.clip < 1 or is_unbounded) or (self.clip_high is not None and self.clip_high <= 0):
            raise ValueError(
                f"clip must lie in (0, 1), and clip_high be positive or null, got clip={self.clip}, "
                f"clip_high={self.clip_high}"
            )
        if self.kl_coef < 0:
            raise ValueError(f"kl_coef must not be negative, got {self.kl_coef}")
        if self.fixed_length_tokens < 0 or (
            self.fixed_length_tokens and self.loss_aggregation == "token_mean"
        ):
            raise ValueError(
                f"fixed_length_tokens must be 0, or positive with loss_aggregation: sequence_mean, got "
                f"{self.fixed_length_tokens} with {self.loss_aggregation}"
            )
        if self.importance_cap is not None and self.importance_cap < 1:
            raise ValueError(f"importance_cap must be at least 1, or null, got {self.importance_cap}")
        if self.max_empty_batches < 1:
            raise ValueError(f"max_empty_batches must be at least 1, got {self.max_empty_batches}")


@dataclass(frozen=True, slots=True)
class TrainerConfig(TrainerKeys, _RELEASED):
    """Layout and settings of the trainer. Keys of the section `trainer` are aliases here."""

    train_tp_size: int = 1
    """Alias of `trainer.train_tp_size`, whose default applies."""
    train_pp_size: int = 1
    """Alias of `trainer.train_pp_size`, whose default applies."""
    micro_batch_size: int = 1
    """Sets `trainer.micro_batch_tokens` to this many times `max_model_len`."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """Alias of `trainer.dtype`."""
    max_seq_length_tokens: int = 4096
    """Longest trajectory that the trainer accepts, prompt included; an experiment defaults to `max_model_len`."""
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    grpo: GrpoConfig = field(default_factory=GrpoConfig)
    seed: int = 0
    """Random seed; in an experiment it follows `seed`."""
    recompute: Recompute = "full"
    """Alias of `trainer.recompute`."""
    train_ep_size: int = 1
    """Alias of `trainer.train_ep_size`, whose default applies."""
    train_etp_size: int = 1
    """Alias of `trainer.expert_tensor_parallel_size`."""
    sequence_parallel: bool = False
    """Alias of `trainer.sequence_parallel`, whose default applies."""
    routing_replay: bool = False
    """Send each token of a mixture-of-experts model to the experts that the engine used for it, instead of routing
    it again."""
    trust_remote_code: bool = False
    """Let the FSDP backend and the engines run the Python files in the model's folder."""

    @property
    def budget_tokens(self) -> int:
        """The most tokens in a micro-batch. A longer trajectory gets a micro-batch of its own."""
        return self.micro_batch_tokens or self.micro_batch_size * self.max_seq_length_tokens

    @property
    def model_gpus(self) -> int:
        """GPUs of one data-parallel replica."""
        return self.train_tp_size * self.train_pp_size * self.train_cp_size

    def decay_steps(self, given: int, total_steps: int) -> int:
        """Return the length of the schedule in a run of `total_steps` whose `lr_decay_steps` is `given`."""
        if given or self.optimizer.lr_schedule == "constant":
            return given
        return total_steps * (self.grpo.mini_batches if self.grpo.convention == "trl" else 1)

    def lr_at(self, version: int, part: int) -> float:
        """Return the learning rate of a mini-batch of the step to `version`."""
        if self.grpo.convention == "trl":
            return self.optimizer.lr_at((version - 1) * self.grpo.mini_batches + part + 1, from_zero=True)
        return self.optimizer.lr_at(version)

    def __post_init__(self) -> None:
        if min(self.train_tp_size, self.train_pp_size, self.micro_batch_size) < 1 or self.train_dp_size < 0:
            raise ValueError(
                "train_tp_size, train_pp_size and micro_batch_size must be at least 1, got "
                f"train_tp_size={self.train_tp_size}, train_pp_size={self.train_pp_size}, "
                f"micro_batch_size={self.micro_batch_size}, train_dp_size={self.train_dp_size}"
            )
        if min(self.train_cp_size, self.train_ep_size, self.train_etp_size) < 1:
            raise ValueError(
                "train_cp_size, train_ep_size and train_etp_size must be at least 1, got "
                f"{self.train_cp_size}, {self.train_ep_size} and {self.train_etp_size}"
            )
        if min(self.micro_batch_tokens, self.recompute_layers) < 0:
            raise ValueError(
                "micro_batch_tokens and recompute_layers must not be negative, got "
                f"{self.micro_batch_tokens} and {self.recompute_layers}"
            )
        if self.max_seq_length_tokens < 2:
            raise ValueError(f"max_seq_length_tokens must be at least 2, got {self.max_seq_length_tokens}")

    def with_dp(self, train_gpus: int) -> Self:
        """The same with `train_dp_size` filled in, one process a GPU. Raises UserError where they do not fit."""
        model_size = self.model_gpus
        dp_size = self.train_dp_size or train_gpus // model_size
        if dp_size < 1 or model_size * dp_size != train_gpus:
            cp = f" x CP {self.train_cp_size}" if self.train_cp_size > 1 else ""
            raise UserError(
                f"TP {self.train_tp_size} x PP {self.train_pp_size}{cp} x DP {self.train_dp_size or 'any'} "
                f"does not make {train_gpus} GPUs; change a size or the number of GPUs",
                key="trainer",
            )
        return dataclasses.replace(self, train_dp_size=dp_size)


@dataclass(frozen=True, slots=True)
class TrainerSpec:
    """One worker process's orders, the same for all ranks; `rank` comes from its environment.

    model_path: Hugging Face folder; its weights are the start, and the reference where `kl_coef` is above 0.
    checkpoint: folder of `save` to go on from, empty for none. start_version: of the weights after that.
    master_port, control_port: ports on `master_address`, of the ranks' rendezvous and of rank 0's HTTP server.
    timeout_s: how long a rank waits for the others in one collective operation.
    colocated: engines use its GPUs between steps. writable: folders below which it may write; empty for anywhere.
    joiner: the ranks are a copy of the model that trains for another trainer (`executor.sharing.hybrid`).
    on_gpus: a rank refuses to start without a working GPU.
    """

    config: TrainerConfig
    model_path: str
    master_port: int
    control_port: int
    master_address: str = "127.0.0.1"
    start_version: int = 0
    checkpoint: str = ""
    timeout_s: float = 1800.0
    colocated: bool = False
    writable: tuple[str, ...] = ()
    joiner: bool = False
    on_gpus: bool = False

    def check_writable(self, folder: str) -> None:
        """Raises UserError unless `folder`, which is about to be replaced, lies below one of `writable`."""
        path, roots = Path(folder).resolve(), set(map(Path, self.writable))
        if roots and (path in roots or roots.isdisjoint(path.parents)):
            raise UserError(
                f"{folder} is not a folder for it to write; name one below {self.writable[0]}", key="trainer"
            )

    @property
    def world_size(self) -> int:
        """Number of worker processes."""
        return self.config.model_gpus * self.config.train_dp_size

    def write(self, path: str | Path) -> None:
        """Store it as JSON."""
        Path(path).write_text(json.dumps(dataclasses.asdict(self), indent=2) + "\n", encoding="utf-8")

    @classmethod
    def read(cls, path: str | Path) -> Self:
        """What `write` stored. Raises UserError."""
        try:
            plain = json.loads(Path(path).read_text(encoding="utf-8"))
            config, plain["writable"] = plain.pop("config"), tuple(plain.get("writable", ()))
            optimizer, grpo = OptimizerConfig(**config.pop("optimizer")), GrpoConfig(**config.pop("grpo"))
            lora = LoraConfig(**given) if (given := config.pop("lora", None)) else None
            return cls(TrainerConfig(**config, optimizer=optimizer, grpo=grpo, lora=lora), **plain)
        except (OSError, ValueError, TypeError, KeyError) as error:
            raise UserError(
                f"{path}: is not a trainer specification ({error}); write it with TrainerSpec"
            ) from error


def check_trainer(
    config: TrainerConfig,
    train_gpus: int,
    model: ModelShape,
    *,
    num_trajectories: int | None = None,
    group_size: int | None = None,
    max_length_tokens: int | None = None,
) -> None:
    """Refuse what could not run, in one UserError.

    num_trajectories: of one train step. group_size: trajectories of a prompt. max_length_tokens: longest trajectory
    that the rollout may make.
    """
    layout = config.with_dp(train_gpus)
    if model.num_heads % model.num_kv_heads:
        raise UserError(f"model: {model.num_kv_heads} KV heads do not divide {model.num_heads} heads")
    check_layout(model.priced, running_layout(layout))
    model.priced.with_lora(config.lora)
    if config.routing_replay and config.fsdp:
        raise UserError(
            "true, which the FSDP backend does not implement; set it to false",
            key="executor.trainer.routing_replay",
        )
    if config.routing_replay and not model.num_experts:
        raise UserError(
            "true, but the model is dense and has no routing to replay; set it to false",
            key="executor.trainer.routing_replay",
        )
    if config.routing_replay and config.share_prompts:
        raise UserError(
            "true, but with routing_replay each trajectory has its own experts for the prompt, so one pass "
            "over it would change the gradient; set one of them to false",
            key="trainer.share_prompts",
        )
    if group_size is not None and group_size < 2 and traits_of(config.grpo.advantage).skips_equal_rewards:
        raise UserError(
            f"a group of {group_size} has no advantage to learn from; set n_samples to at least 2"
        )
    if num_trajectories is not None and config.grpo.mini_batches * (group_size or 1) > num_trajectories:
        raise UserError(
            f"{config.grpo.mini_batches} exceed the {num_trajectories // (group_size or 1)} groups of a batch; "
            "use fewer, or a larger batch",
            key="trainer.mini_batches",
        )
    longest = min(layout.max_seq_length_tokens, model.max_length_tokens)
    if max_length_tokens is not None and max_length_tokens > longest:
        is_too_long = max_length_tokens > model.max_length_tokens
        fix = (
            "lower heterogeneous_rollout.max_model_len"
            if is_too_long
            else "raise trainer.max_seq_length_tokens"
        )
        raise UserError(
            f"trajectories may reach {max_length_tokens} tokens, the trainer takes {longest}; {fix} "
            f"(the model's limit is {model.max_length_tokens})"
        )


@dataclass(frozen=True, slots=True)
class MemoryEstimate:
    """GiB on the fullest rank. activations_gib: with logits and temporaries. workspace_gib: CUDA's and NCCL's.
    offloaded_gib: optimizer state in host memory, which is not part of the total."""

    weights_gib: float
    grads_gib: float
    optimizer_gib: float
    activations_gib: float
    reference_gib: float
    workspace_gib: float = 0.0
    offloaded_gib: float = 0.0

    @property
    def total_gib(self) -> float:
        """All parts on the device."""
        return sum(dataclasses.astuple(self)) - self.offloaded_gib

    def parts(self) -> str:
        """The parts on the device, for a message."""
        return (
            f"weights {self.weights_gib:.2f}, gradients {self.grads_gib:.2f}, optimizer {self.optimizer_gib:.2f}, "
            f"activations {self.activations_gib:.2f}, reference {self.reference_gib:.2f}, workspace "
            f"{self.workspace_gib:.2f}"
        )


def running_layout(config: TrainerConfig, *, on_gpu: bool = True, colocated: bool = False) -> TrainLayout:
    """The trainer in the cost model's terms. It is the same on GPUs and CPUs, so `on_gpu` makes no difference."""
    optimizer = config.optimizer
    offloaded = optimizer.optimizer_offload_fraction if optimizer.optimizer_cpu_offload else 0.0
    return TrainLayout(
        tp=config.train_tp_size,
        pp=config.train_pp_size,
        cp=config.train_cp_size,
        dp=max(1, config.train_dp_size),
        ep=config.train_ep_size,
        etp=config.train_etp_size,
        micro_batch_tokens=config.budget_tokens,
        sequence_parallel=config.sequence_parallel,
        recompute=config.recompute,
        recompute_layers=config.recompute_layers,
        attention=config.attention,
        use_distributed_optimizer=optimizer.use_distributed_optimizer,
        use_precision_aware_optimizer=optimizer.use_precision_aware_optimizer,
        optimizer_offload_fraction=1.0 if colocated else offloaded,
        reference_model=config.grpo.kl_coef > 0,
        logits_chunk_tokens=config.logits_chunk_tokens,
        dtype=config.dtype,
        mini_batches=config.grpo.mini_batches,
        implementation="libra",
        fsdp=config.fsdp,
    )


def estimate_memory(
    config: TrainerConfig,
    model: ModelShape,
    *,
    on_gpu: bool = False,
    colocated: bool = False,
    gpu: Gpu | None = None,
) -> MemoryEstimate:
    """The peak of a step with full micro-batches, by the model that simulator and planner use."""
    layout = running_layout(config, colocated=colocated)
    memory = train_memory(
        model.priced.with_lora(config.lora),
        layout,
        longest_sequence_tokens=config.max_seq_length_tokens,
        footprint=footprint_of(layout, gpu),
    )
    return MemoryEstimate(
        weights_gib=memory.weights_gib,
        grads_gib=memory.gradients_gib,
        optimizer_gib=memory.optimizer_gib,
        activations_gib=memory.activations_gib + memory.logits_gib,
        reference_gib=memory.reference_gib,
        workspace_gib=memory.workspace_gib if on_gpu else 0.0,
        offloaded_gib=memory.host_gib,
    )


@dataclass(frozen=True, slots=True)
class Switches:
    """The optimizer's memory switches that act. notes: a line for each one that cannot."""

    distributed: bool
    precision_aware: bool
    cpu_offload: bool
    notes: tuple[str, ...]


def decide(config: OptimizerConfig, *, has_transformer_engine: bool = False) -> Switches:
    """Each switch acts as it is set, with or without TransformerEngine."""
    return Switches(
        config.use_distributed_optimizer,
        config.use_precision_aware_optimizer,
        config.optimizer_cpu_offload,
        (),
    )


def acting_here(config: OptimizerConfig, *, on_gpu: bool = False) -> Switches:
    """As `decide`: the switches act on GPUs and CPUs alike."""
    return decide(config)


def has_transformer_engine() -> bool:
    """Whether this interpreter could import it."""
    return importlib.util.find_spec("transformer_engine") is not None
