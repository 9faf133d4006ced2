"""Single-process conversion of an FSDP checkpoint to a Hugging Face model directory."""

from pathlib import Path

import torch
import torch.distributed as dist

from executor.tasks.prompts.serving import write_own_stop_tokens
from executor.trainer.checkpoint_metadata import check_resumable, read_facts
from executor.trainer.fsdp.loading import ShardedModel
from executor.trainer.fsdp.optimizer import read_state
from executor.trainer.fsdp.weights import ShardStream
from executor.trainer.models.shape import read_shape, refuse_adapter
from libra.config.executor.trainer import TrainerConfig
from libra.cost.layers import LoraConfig, target_names


def write_final(checkpoint: Path, model: Path, folder: Path) -> None:
    """Export an FSDP checkpoint to `folder` as a Hugging Face model, or raise `UserError`.

    `model` is the model that training started from. The output matches a run's `final/` directory.
    """
    stored = read_facts(checkpoint)["fsdp"]
    lora = stored["lora"] and LoraConfig(**stored["lora"])
    config = TrainerConfig(dtype=stored["dtype"], fsdp=True, lora=lora)
    check_resumable(checkpoint, config, model, trains=False)
    refuse_adapter(model)
    targets = target_names(layer for layer, _ in read_shape(model, fsdp=True).modelled.kinds)
    store = dist.HashStore()  # pyright: ignore[reportPrivateImportUsage]
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        sharded = ShardedModel(str(model), config, targets, torch.device("cpu"))
        read_state(checkpoint, sharded.trained, {})
        ShardStream(sharded, str(model)).write(folder, None, True, dist.group.WORLD)
    finally:
        dist.destroy_process_group()
    write_own_stop_tokens(folder)
