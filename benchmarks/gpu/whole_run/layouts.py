"""Trains the same batches on one rank and on two, and compares the weights. In float32 only rounding parts them."""

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np

from executor.system.access import new_secret
from executor.system.launchers.base import Node
from executor.system.launchers.local import LocalLauncher
from executor.trainer.batch import Sample, TrainBatch
from executor.trainer.client import TrainerClient, weights_folder
from executor.trainer.models.shape import weight_files
from executor.trainer.processes import TrainerProcesses
from libra.config.executor.block import EnginesConfig
from libra.config.executor.trainer import OptimizerConfig, TrainerConfig
from libra.core.errors import UserError

_ONE_RANK: Final = TrainerConfig(
    train_dp_size=1, dtype="float32", max_seq_length_tokens=128, optimizer=OptimizerConfig(lr=1e-4)
)
LAYOUTS: Final = {
    "dp2": replace(_ONE_RANK, train_dp_size=2),
    "pp2": replace(_ONE_RANK, train_pp_size=2),
    "fsdp2": replace(_ONE_RANK, train_dp_size=2, fsdp=True),
}
_STEPS: Final = 2
_MAX_ERROR: Final = 0.01
"""Of the change of the weights, and of the gradient's norm, to whose scale Adam is blind."""


def compare_layout(
    name: str, model: Path, folder: Path, launcher: type[LocalLauncher], on_gpus: bool
) -> dict[str, Any]:
    """Return the errors of a layout against one rank. Raises UserError if they are too large."""
    with TemporaryDirectory(dir=model.parent, prefix="model-") as scratch:
        one, two = Path(scratch, "one"), Path(scratch, "two")
        wanted, found = (
            asyncio.run(_train(config, model, out, folder / out.name, launcher, on_gpus))
            for config, out in ((_ONE_RANK, one), (LAYOUTS[name], two))
        )
        errors = {
            "update_error": _update_error(model, weights_folder(one, _STEPS), weights_folder(two, _STEPS)),
            "grad_norm_error": float(np.abs(np.divide(found, wanted) - 1).max()),
        }
    if not all(error <= _MAX_ERROR for error in errors.values()):
        raise UserError(f"it differs from one rank by more than {_MAX_ERROR}: {errors}")
    return {"verdict": "passed"} | errors


async def _train(
    config: TrainerConfig, model: Path, out: Path, logs: Path, launcher: type[LocalLauncher], on_gpus: bool
) -> list[float]:
    """Publish the last weights below `out`, and return each step's gradient norm."""
    engines, secret, rng = EnginesConfig(), new_secret(), np.random.default_rng(0)

    def sample(number: int) -> Sample:
        length = int(rng.integers(16, config.max_seq_length_tokens))
        tokens, logprobs = rng.integers(0, 256, length, np.int32), np.full(length, -20, np.float32)
        return Sample(number, number // 4, tokens, np.arange(length) > 4, logprobs, float(rng.random()))

    with closing(launcher(engines.host, engines.ports)) as node:
        nodes: dict[Node, int] = {node: config.model_gpus * config.train_dp_size}
        ranks = await TrainerProcesses.start(config, model, logs, nodes, on_gpus=on_gpus, secret=secret)
        try:
            async with TrainerClient(ranks.base_url, ranks.died, secret=secret) as client:
                await client.wait_ready()
                norms = [
                    (await client.step(TrainBatch(tuple(map(sample, range(16)))), version)).grad_norm
                    for version in range(1, _STEPS + 1)
                ]
                await client.publish(_STEPS, "disk", out)
                return norms
        finally:
            await ranks.stop()


def _update_error(*folders: Path) -> float:
    """Return the distance of the last two models, over that of the first two."""
    from safetensors import safe_open  # pyright: ignore[reportMissingImports]

    files, apart, moved = [weight_files(folder) for folder in folders], 0.0, 0.0
    for name in files[0]:
        start, wanted, found = (safe_open(each[name], "pt").get_tensor(name).float() for each in files)
        apart += float((found - wanted).square().sum())
        moved += float((wanted - start).square().sum())
    return (apart / moved) ** 0.5
