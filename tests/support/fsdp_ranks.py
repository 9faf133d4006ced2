"""The FSDP backend's ranks as forked processes: `python -m tests.support.fsdp_ranks ROOT CASE...`.

Each case trains on two ranks, and one and three ranks then resume its checkpoint. Rank 0 leaves `found.pt`.
"""

import dataclasses
import gc
import sys
from pathlib import Path

from executor.trainer.batch import TrainBatch
from executor.trainer.spec import TrainerSpec
from libra.cost.layers import LoraConfig
from tests.support.plain_grpo import OPTIMIZER, batch_of, config_of
from tests.support.tiny_families import FAMILIES, make_family

LORA = LoraConfig(rank=3, alpha=6)
VARIANTS = {
    "full": {},
    "lora": {"lora": LORA},
    "bfloat16": {"dtype": "bfloat16"},
    "bfloat16_lora": {"dtype": "bfloat16", "lora": LORA},
    "mini_batches": {"grpo": config_of(mini_batches=2).grpo, "recompute": "none", "attention": "unfused"},
    "streamed": {},
    "gspo": {"grpo": config_of(advantage="dr_grpo", loss="gspo", recompute_logprobs=False, clip=0.05).grpo},
    "colocated": {"logits_chunk_tokens": 7, "recompute_layers": 1},
}
"""A case is FAMILY-VARIANT."""


def spec_of(root, case, ranks=2, **more):
    family, variant = case.split("-")
    optimizer = dataclasses.replace(OPTIMIZER, use_distributed_optimizer=True)
    config = dataclasses.replace(config_of(dp=ranks), fsdp=True, optimizer=optimizer, **VARIANTS[variant])
    return TrainerSpec(config, str(root / family), 0, 0, colocated=variant == "colocated", **more)


def train(root, case, place):
    from executor.trainer.fsdp.loading import local
    from executor.trainer.loop.training import Trainer
    from tests.support.handover import measure_gathering

    trainer = Trainer(spec_of(root, case), place)
    backend, out = trainer._backend, root / case
    found = {"notes": trainer.notes, "results": [], "start": trainer.gather_weights()}
    if case.endswith(("full", "lora", "colocated")):
        found["gathering"] = measure_gathering(trainer.weights)
    trainer.write_weights(str(out / "start"))
    step = trainer.optimizer.step

    def step_noting_gradients():
        named = {name: each.grad for name, each in backend.policy.parameters.items() if each.grad is not None}
        found.setdefault("gradients", []).append({name: each.full_tensor() for name, each in named.items()})
        held = {
            "weights": [local(each) for each in backend.policy.parameters.values()],
            "gradients": backend.gradients,
            "optimizer": [moment for both in trainer.optimizer.moments.values() for moment in both],
        }
        found["bytes"] = {
            kind: summed(sum(each.nbytes for each in tensors)) for kind, tensors in held.items()
        }
        return step()

    trainer.optimizer.step = step_noting_gradients
    for version in (1, 2, 3):
        batch = batch_of(version)
        if case.endswith("streamed"):
            trainer.accumulate(TrainBatch(batch.samples[:4]), version)
        found["results"].append(trainer.step(batch, version))
        if version == 2:
            trainer.begin_save(str(out / "checkpoint"))
            trainer.write_weights(str(out / "second"), final=True)
    trainer.finish_save()
    trainer.write_weights(str(out / "final"), final=True)
    # One sequence leaves the second rank without any.
    return found | {
        "weights": trainer.gather_weights(),
        "logprobs": trainer.logprobs(batch_of(9).samples[:1]),
    }


def summed(number):
    import torch
    import torch.distributed as dist

    total = torch.tensor(number)
    dist.all_reduce(total)
    return int(total)


def resume(root, case, place):
    from executor.trainer.loop.training import Trainer

    checkpoint = str(root / case / "checkpoint")
    trainer = Trainer(spec_of(root, case, place.dp_size, start_version=2, checkpoint=checkpoint), place)
    trainer.step(batch_of(3), 3)
    return trainer.gather_weights()


def on_megatron(_, root):
    """The three steps of `qwen3-full` on the other backend."""
    import torch
    import torch.distributed as dist

    from executor.trainer.mcore import megatron_cpu

    megatron_cpu.install()
    from executor.trainer.loop.training import Trainer
    from executor.trainer.mcore.model import init_ranks

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    config = config_of()
    trainer = Trainer(TrainerSpec(config, str(root / "qwen3"), 0, 0), init_ranks(config, 120.0))
    results = [trainer.step(batch_of(version), version) for version in (1, 2, 3)]
    torch.save(
        {"results": results, "weights": trainer.gather_weights()}, root / "qwen3-full" / "found-megatron.pt"
    )


def run_rank(rank, size, root, cases):
    import torch
    import torch.distributed as dist

    from executor.trainer.fsdp.backend import init_ranks

    dist.init_process_group("gloo", (root / f"rendezvous-{size}").as_uri(), rank=rank, world_size=size)
    place = init_ranks(None, 120.0)
    for case in cases:
        found = (train if size == 2 else resume)(root, case, place)
        if rank == 0:
            torch.save(found, root / case / f"found-{size}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    import peft  # noqa: F401
    import torch.multiprocessing

    from executor.trainer.fsdp import backend  # noqa: F401
    from executor.trainer.loop import training  # noqa: F401

    folder, chosen = Path(sys.argv[1]), sys.argv[2:]
    for name in FAMILIES.keys() & {each.split("-")[0] for each in chosen}:
        make_family(name, folder / name)
    gc.freeze()
    for count in (2, 1, 3):
        torch.multiprocessing.start_processes(run_rank, (count, folder, chosen), count, start_method="fork")
    if "qwen3-full" in chosen:
        torch.multiprocessing.start_processes(on_megatron, (folder,), 1, start_method="fork")
