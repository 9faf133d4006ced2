"""Turns the experiment's shared trainer settings into the configuration that the trainer's ranks run."""

from dataclasses import replace
from math import prod

from executor.config import with_shared_settings
from executor.trainer._models.shape import ModelShape
from executor.trainer.spec import TrainerConfig, check_trainer
from libra.config.schema import ExperimentConfig
from libra.core.events import LAYOUT
from libra.cost.training.layout_search import nearest_layout
from libra.cost.training.memory import fit_recompute

_KEYS = {"etp": "expert_tensor_parallel_size", "micro_batch_tokens": "micro_batch_tokens"}


def resolve_trainer(
    own: TrainerConfig,
    experiment: ExperimentConfig,
    shape: ModelShape,
    planned: tuple[int, ...] = (),
    num_gpus: int = 0,
) -> TrainerConfig:
    """Choose open sizes and `recompute: auto` as the simulator does, for the model that runs. Raises UserError.

    planned, num_gpus: a plan's layout (`libra.core.events.LAYOUT`), or only its size, in place of the experiment's.
    """
    shared = experiment.running_trainer
    if planned:
        num_gpus, sizes = prod(planned[:4]), dict(zip(LAYOUT, planned, strict=True))
        shared = replace(shared, **{_KEYS.get(name, f"train_{name}_size"): sizes[name] for name in sizes})
    pool = replace(experiment.trainer_pool, num_gpus=num_gpus or experiment.train_gpus)
    model = shape.priced.with_lora(shared.lora)
    layout = fit_recompute(pool.gpu, model, nearest_layout(shared, model, pool, "trainer"))
    trainer = replace(
        with_shared_settings(own, experiment),
        train_tp_size=layout.tp,
        train_pp_size=layout.pp,
        train_cp_size=layout.cp,
        train_dp_size=layout.dp,
        train_ep_size=layout.ep,
        sequence_parallel=layout.sequence_parallel and layout.tp > 1,
        micro_batch_tokens=layout.micro_batch_tokens,
        recompute=layout.recompute,
        recompute_layers=layout.recompute_layers,
        seed=experiment.seed,
    )
    steps = trainer.decay_steps(trainer.optimizer.lr_decay_steps, experiment.total_steps)
    trainer = replace(trainer, optimizer=replace(trainer.optimizer, lr_decay_steps=steps))
    check_trainer(
        trainer,
        pool.num_gpus,
        shape,
        num_trajectories=experiment.batch_size,
        group_size=experiment.n_samples,
        max_length_tokens=pool.longest_sequence_tokens,
    )
    return replace(trainer, max_seq_length_tokens=pool.longest_sequence_tokens)
