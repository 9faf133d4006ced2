"""Makes one process rank 0 of a large trainer. Collectives become local copies of the right size.

Times are then those of computation alone, and values mean nothing.
"""

# pyright: reportMissingImports=false

from types import SimpleNamespace
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from executor.trainer.mcore import megatron_cpu
from libra.config.executor.trainer import TrainerConfig

_DONE: Final = SimpleNamespace(wait=lambda *_: True)


def join_stand_ins(config: TrainerConfig) -> Any:
    """Return this rank's `Place`. Call it before Megatron is imported, which keeps the collectives that it finds."""
    namespace: Any = dist
    for name in ("all_gather_into_tensor", "reduce_scatter_tensor", "all_to_all_single"):
        setattr(namespace, name, _tiled)
    namespace.all_gather = _gathered
    namespace.all_reduce = namespace.broadcast = lambda *_, **__: _DONE
    new_group = dist.new_group
    namespace.new_group = lambda ranks=None, **_: new_group(ranks, backend="fake")
    megatron_cpu.install()
    from executor.trainer.mcore.model import init_ranks

    size = config.model_gpus * config.train_dp_size
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=size)
    return init_ranks(config, 1800.0)


def _tiled(output: Tensor, given: Tensor, *_: Any, **__: Any) -> Any:
    output, given = output.view(-1), given.reshape(-1)
    if not len(given):
        output.zero_()
        return _DONE
    for part in output.split(len(given)):
        part.copy_(given[: len(part)])
    return _DONE


def _gathered(outputs: list[Tensor], given: Tensor, *_: Any, **__: Any) -> Any:
    for output in outputs:
        output.copy_(given)
    return _DONE
