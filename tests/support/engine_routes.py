"""Generate on a real vLLM in bfloat16, then train on that in float32, with and without routing replay.

vLLM returns routed experts only from its V2 model runner, which needs Triton and so does not run on the CPU build.
A worker extension therefore takes them from the router callback that vLLM's own capture uses.
"""

import dataclasses
import sys
from pathlib import Path

import numpy as np

from executor.trainer.batch import Sample, TrainBatch
from executor.trainer.spec import TrainerSpec
from tests.support.plain_grpo import config_of


class RouteCapture:
    def take_routes(self):
        """By layer, the experts of each token since the last call. The first call begins the capture."""
        layers = self.model_runner.get_model().model.layers
        taken, self.routes = getattr(self, "routes", []), [[] for _ in layers]
        for layer, rows in zip(layers, self.routes, strict=True):
            layer.mlp.experts.router.set_capture_fn(lambda ids, rows=rows: rows.extend(ids.tolist()))
        return taken


def generate(folder):
    from vllm import LLM, SamplingParams

    engine = LLM(
        str(folder / "routed"),
        dtype="bfloat16",
        enforce_eager=True,
        max_model_len=64,
        enable_prefix_caching=False,
        kv_cache_memory_bytes=2**25,
        worker_extension_cls="tests.support.engine_routes.RouteCapture",
    )
    engine.collective_rpc("take_routes")
    rng, samples = np.random.default_rng(0), []
    for number in range(8):
        prompt = rng.integers(0, 256, 20 + number).tolist()
        # The padding token is left out, since transformers does not train its embedding.
        settings = SamplingParams(
            max_tokens=30, ignore_eos=True, logprobs=0, seed=number, logit_bias={256: -100}
        )
        output = engine.generate({"prompt_token_ids": prompt}, settings, use_tqdm=False)[0].outputs[0]
        routes = np.array(engine.collective_rpc("take_routes")[0]).transpose(1, 0, 2)
        logprobs = [
            each[token].logprob for each, token in zip(output.logprobs, output.token_ids, strict=True)
        ]
        tokens, logprobs = np.int32([*prompt, *output.token_ids]), np.float32([0] * len(prompt) + logprobs)
        mask = np.arange(len(tokens)) >= len(prompt)
        samples.append(Sample(number, number // 4, tokens, mask, logprobs, rng.random(), routes))
    (folder / "batch").write_bytes(TrainBatch(tuple(samples)).to_bytes())


def train(folder):
    import torch

    from benchmarks.gpu.train_step import join_alone

    place, batch = join_alone(), TrainBatch.from_bytes((folder / "batch").read_bytes())
    from executor.trainer.loop.training import Trainer
    from executor.trainer.mcore.layers import Mixture

    chosen, preprocess = [], Mixture.preprocess

    def noting(layer, hidden, weights, routing_map, *others, **more):
        """What the dispatcher is given."""
        chosen.append(routing_map.nonzero()[:, 1].view(len(routing_map), -1))
        return preprocess(layer, hidden, weights, routing_map, *others, **more)

    Mixture.preprocess = noting
    for replays in (True, False):
        config = dataclasses.replace(config_of(), routing_replay=replays)
        trainer, found = Trainer(TrainerSpec(config, str(folder / "routed"), 0, 0), place), {"experts": []}
        for sample in batch.samples:
            chosen.clear()
            trainer.logprobs((sample,))
            found["experts"].append(torch.stack(chosen, 1)[:-1])
        trainer.optimizer.step = lambda: (True, 0.0)  # the update would clip the gradients
        found["result"] = dataclasses.asdict(trainer.step(batch, 1))
        gradients = {shard: shard.weight.main_grad for shard in trainer.weights.shards}
        found["gradients"] = {name: each.clone() for name, each in trainer.weights.read(gradients)}
        torch.save(found, folder / f"replay-{replays}.pt")


if __name__ == "__main__":
    {"generate": generate, "train": train}[sys.argv[1]](Path(sys.argv[2]))
