"""Four trainer ranks that make the same steps twice, from the whole batch and from accumulated pieces."""

import dataclasses
import gc
import sys
from pathlib import Path

from executor.trainer.batch import TrainBatch
from executor.trainer.spec import TrainerSpec
from tests.support.layouts import NUM_RANKS, SHARDED, case
from tests.support.plain_grpo import batch_of

CASES = {
    "dp4": (case("untied", switches=SHARDED), [(2,), (0, 2, 3)]),
    "pp2-tied-token-mean": (case("tied", pp=2, grpo={"loss_aggregation": "token_mean"}), [(1,), ()]),
    "cp2-split": (case("untied", cp=2), [(), ()]),
    "ep2": (case("moe", ep=2), [(2, 3), (2, 3)]),
    "tp2-bfloat16": (case("untied", tp=2, sp=True, dtype="bfloat16"), [(0,), ()]),
}
"""The layout, and the DP ranks of the first and second piece. The trainer is colocated unless the name says split."""


def piece(batch, *groups):
    return TrainBatch(tuple(sample for sample in batch.samples if sample.group_id in groups))


def stream(trainer, version, first, second):
    """Each step in another way. Group 1 has equal rewards. Returns whether this rank took its device at first."""
    batch = batch_of(version)
    trainer.accumulate(piece(batch, 2), version, first)
    took_device = trainer._has_device
    if version == 1:  # the step computes the rest
        trainer.accumulate(piece(batch, 1), version, second)
        trainer.logprobs(batch.samples[:2])
    elif version == 2:  # nothing is left for the step
        trainer.accumulate(piece(batch, 0, 1), version, second)
    elif version == 3:  # the step's batch lacks an accumulated group
        stray = tuple(dataclasses.replace(each, group_id=7) for each in piece(batch_of(9), 0).samples)
        trainer.accumulate(TrainBatch(stray), version, second)
    else:  # discarded, and begun again
        trainer.accumulate(TrainBatch(()), version)
        trainer.accumulate(piece(batch, 0), version, second)
    return took_device


def train(root, name, place, streams):
    (model, config, _), ranks = CASES[name]
    trainer = Trainer(TrainerSpec(config, str(root / model), 0, 0, colocated="split" not in name), place)
    found = {"gradients": [], "results": []}
    optimizer_step = trainer.optimizer.step

    def step_noting_gradients():
        gradients = {shard: shard.weight.main_grad for shard in trainer.weights.shards}
        found["gradients"].append({name: each.clone() for name, each in trainer.weights.read(gradients)})
        return optimizer_step()

    trainer.optimizer.step = step_noting_gradients
    for version in (1, 2, 3, 4):
        if streams:
            assert stream(trainer, version, *ranks) == (place.dp_rank in ranks[0] or not ranks[0])
        found["results"].append(dataclasses.asdict(trainer.step(batch_of(version), version)))
    return found | {"weights": trainer.gather_weights()}


def run_rank(rank, root):
    import torch
    import torch.distributed as dist
    from megatron.core import parallel_state

    from executor.trainer.mcore.model import init_ranks

    dist.init_process_group("gloo", (root / "rendezvous").as_uri(), rank=rank, world_size=NUM_RANKS)
    for name, (layout, _) in CASES.items():
        place = init_ranks(layout.config, 120.0)
        found = [train(root, name, place, streams) for streams in (False, True)]
        if rank == 0:
            torch.save(found, root / f"{name}.pt")
        dist.destroy_process_group(place.control)
        parallel_state.destroy_model_parallel()
        gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    import torch.multiprocessing

    from executor.trainer.mcore import megatron_cpu

    megatron_cpu.install()
    from executor.trainer.loop.training import Trainer

    gc.freeze()
    torch.multiprocessing.start_processes(run_rank, (Path(sys.argv[1]),), NUM_RANKS, start_method="fork")
