"""The defaults of the trainer and the weight sync, which are those of the executor unless a profile is named."""

from contextlib import suppress
from operator import attrgetter
from typing import Final

from libra.config.executor.block import ExecutorConfig
from libra.config.launchers import abilities_of
from libra.config.reading.origin import DEFAULT
from libra.config.unchecked import has_key, origin_at
from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.cost.training.layout_search import FSDP_SETTINGS
from libra.job.deriving.algorithm import SECTION, checked_estimator, derive_loss_defaults
from libra.job.deriving.episodes import has_graded_rewards
from libra.job.deriving.model import other_model
from libra.job.loading.aliases import shown
from libra.job.loading.steps import is_real_job
from libra.job.spec.spec import Spec
from libra.workloads.synthetic import PresetWorkload

_OFFLOAD: Final = "trainer.optimizer.optimizer_cpu_offload"
_TOKENS: Final = "trainer.micro_batch_tokens"
_SIZE: Final = "executor.trainer.micro_batch_size"


def runs_as_libra(spec: Spec) -> bool:
    """Return whether the job gets the executor's defaults. A job that only simulates another framework does not."""
    return spec.runs or spec.experiment.cost.profile == "libra" or is_real_job(spec.document)


def derive_profile(spec: Spec) -> None:
    """Simulate Libra itself unless the job names a profile, and set the trainer and sync that this implies."""
    experiment = spec.experiment
    trainer, optimizer = experiment.trainer, experiment.trainer.optimizer
    if experiment.cost.profile is None and not spec.document.stored:
        experiment.cost.profile = "libra"
    is_partial = 0 < (optimizer.optimizer_offload_fraction or 0) < 1
    # A null, as in a resolved config, leaves offloading to the memory plan.
    if is_partial and not (has_key(spec.document, _OFFLOAD) or spec.document.stored):
        optimizer.optimizer_cpu_offload = True
        fraction = origin_at(spec.document, "trainer.optimizer.optimizer_offload_fraction")
        spec.credit(_OFFLOAD, True, fraction)
    if not runs_as_libra(spec):
        return
    starts_engines = abilities_of(spec.executor.launcher).starts_engines
    experiment.cost.sync.mode = experiment.cost.sync.mode or ("direct" if starts_engines else "disk")
    trainer.implementation = trainer.implementation or "libra"
    derive_loss_defaults(spec.executor.trainer.grpo)
    if trainer.implementation == "libra" and not trainer.fsdp and (cause := _needs_fsdp(spec)):
        trainer.fsdp = True
        spec.credit("trainer.fsdp", True, origin_at(spec.document, cause))


def _needs_fsdp(spec: Spec) -> str:
    """Return the key that only the FSDP backend can train with, or "".

    A model that neither backend supports keeps its settings, and is simulated with a warning.
    """
    trainer = spec.experiment.trainer
    if trainer.lora is not None:
        return "trainer.lora"
    if spec.document.stored and not spec.runs:  # It must replay unchanged.
        return ""
    for key, accepted in FSDP_SETTINGS.items():
        with suppress(AttributeError):  # The key is unset.
            if attrgetter(key)(trainer) not in (None, *accepted):
                return ""
    with suppress(UserError):  # The job's checks report an unknown model with its place.
        model = find_model(spec.experiment.model_arch_config or "")
        if (
            model.layers
            and (model.weight_dtype, model.kv_dtype) == ("bf16", "bf16")
            and not other_model(spec)
        ):
            return "model_arch_config"
    return ""


def derive_training_costs(spec: Spec, executor: ExecutorConfig) -> None:
    """Set what the loss, the estimator and the micro-batch size imply for the simulated trainer.

    Raises:
        UserError: If the job sets a value that contradicts them.
    """
    train = spec.experiment.cost.train
    # A resolved config has this key. Its estimator is not read again, because that file may be gone.
    if train.skip_equal_rewards is None:
        skips = spec.document.stored or checked_estimator(spec).skips_equal_rewards
        train.skip_equal_rewards = skips and not _trains_equal_groups(spec, executor)
    _derive_from_loss(spec, executor)
    _derive_micro_batch_tokens(spec)


def _trains_equal_groups(spec: Spec, executor: ExecutorConfig) -> bool:
    """Return whether a real run trains on the groups that the simulated workload marks as having equal rewards."""
    if spec.mix:
        return any(_trains_equal_groups(spec.source(name), executor) for name in spec.mix.sources)
    grpo, workload = executor.trainer.grpo, spec.environment
    has_binary_rewards = workload is not None and isinstance(workload.simulated, PresetWorkload)
    return (
        executor.playback
        or executor.overlong.penalty > 0
        or (has_binary_rewards and has_graded_rewards(spec.task))
        or (grpo.convention == "trl" and grpo.kl_coef > 0)  # Its KL term applies to every group.
    )


def _derive_from_loss(spec: Spec, executor: ExecutorConfig) -> None:
    """Derive from the loss whether training needs a reference model and an extra log-prob pass.

    A KL term needs the reference model. With several mini-batches, the weights change within a step, so
    recomputing the old policy's log-probs takes an extra pass.
    """
    grpo, trainer, train = executor.trainer.grpo, spec.experiment.trainer, spec.experiment.cost.train
    has_extra_pass = grpo.recompute_logprobs and grpo.mini_batches > 1
    for key, given, value, cause in (
        ("trainer.reference_model", trainer.reference_model, grpo.kl_coef > 0, f"{SECTION}.kl_coef"),
        ("cost.train.recompute_logprobs", train.recompute_logprobs, has_extra_pass, "trainer.mini_batches"),
    ):
        if given is None:
            spec.credit(key, value, origin_at(spec.document, cause) if value else DEFAULT)
        elif given != value and (spec.runs or spec.executor.model_path or grpo.kl_coef):
            problem = (
                f"{shown(given)}, but in a real job it follows from {cause}, which makes it {shown(value)}"
            )
            raise spec.error(key, f"{problem}; leave it out")
    if trainer.reference_model is None:
        trainer.reference_model = grpo.kl_coef > 0
    if train.recompute_logprobs is None:
        train.recompute_logprobs = has_extra_pass


def _derive_micro_batch_tokens(spec: Spec) -> None:
    """Convert a micro-batch size in trajectories to a token budget of `size * max_model_len`."""
    trainer, size = spec.experiment.trainer, spec.executor.trainer.micro_batch_size
    tokens = trainer.micro_batch_tokens
    # A size of 1 is also the default, which a resolved config stores beside its token budget.
    if not size or (size == 1 and (tokens is not None or spec.document.stored)):
        return
    longest = spec.experiment.heterogeneous_rollout.max_model_len or 0
    if tokens and tokens in (
        size * longest,
        *(spec.experiment.global_resource_planner.micro_batch_tokens or ()),
    ):
        return
    origin, other = origin_at(spec.document, _SIZE), origin_at(spec.document, _TOKENS)
    if not tokens or origin.rank > other.rank:
        trainer.micro_batch_tokens = size * longest
        spec.credit(_TOKENS, size * longest, origin)
    elif other.rank > origin.rank:
        spec.unset(_SIZE)
    else:
        raise spec.error(
            _SIZE,
            f"{size} trajectories of {longest} tokens make {size * longest}, but {_TOKENS} is {tokens} "
            f"({other}); give it once",
        )
