"""The FSDP backend's part of the phase `verify`."""

# pyright: reportMissingImports=false

import importlib.util
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.gpu.shapes import shape_of
from benchmarks.gpu.train_step import Cell, batch_of, join_alone
from benchmarks.gpu.trainer.oracle import compared
from benchmarks.gpu.whole_run.job import write_random_model
from executor.trainer.batch import plan_step
from executor.trainer.models.shape import read_shape
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import GrpoConfig, OptimizerConfig, TrainerConfig
from libra.core.errors import UserError
from libra.cost.layers import LoraConfig


def fsdp_against_transformers(name: str, longest: int, scratch: Path) -> Iterator[dict[str, Any]]:
    """Check two layers, the second with a sliding window, in full and with LoRA. A first step moves the weights."""
    if importlib.util.find_spec("peft") is None:
        raise UserError("--phases verify: peft is not installed in this Python; install it")
    import peft
    import torch
    from transformers import AutoModelForCausalLM

    from executor.trainer.loop.training import Trainer

    place, folder, longest = join_alone(fsdp=True), scratch / "fsdp", longest // 2
    write_random_model(folder, replace(shape_of(name), num_layers=2))
    window = {"use_sliding_window": True, "sliding_window": longest // 8, "max_window_layers": 1}
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | window))
    for check, lora in (("fsdp", None), ("fsdp_lora", LoraConfig())):
        config = TrainerConfig(
            train_dp_size=1,
            max_seq_length_tokens=longest,
            optimizer=OptimizerConfig(lr=1e-4, clip_grad=0),
            grpo=GrpoConfig(importance_cap=None),
            fsdp=True,
            lora=lora,
        )
        trainer: Any = Trainer(TrainerSpec(config, str(folder), 0, 0), place)
        batch = batch_of(Cell(read_shape(folder, fsdp=True), config, longest, 2, ragged=True))
        trainer.step(batch, 1)
        trainer.write_weights(str(scratch / check))
        trainer._config = replace(config, optimizer=replace(config.optimizer, lr=0))
        trainer.step(batch, 2)
        plain: Any = AutoModelForCausalLM.from_pretrained(
            folder if lora else scratch / check, dtype=torch.float32
        )
        if lora:
            plain = peft.PeftModel.from_pretrained(plain, scratch / check, is_trainable=True).base_model.model
        gradients = {key: each.grad.to_local() for key, each in trainer._backend.policy.trained.items()}
        step = plan_step(batch, normalize_std=True, aggregation="sequence_mean", max_length_tokens=longest)
        yield {"check": check} | compared(trainer, gradients, plain, step) | {"packs": not trainer.notes}
