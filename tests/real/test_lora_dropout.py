"""An adapter's dropout acts only on gradients, and recomputation draws the same masks."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from executor.testing.tiny_model import make_tiny_model

pytestmark = pytest.mark.real

SCRIPT = """
import dataclasses, json, sys
import torch.distributed as dist
from executor.trainer.fsdp.backend import init_ranks
from executor.trainer.loop.training import Trainer
from executor.trainer.spec import TrainerSpec
from libra.cost.layers import LoraConfig
from tests.support.plain_grpo import batch_of, config_of

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
place, found = init_ranks(None, 120.0), []
for recompute, dropout in (("none", 0.0), ("none", 0.5), ("full", 0.5)):
    config = dataclasses.replace(config_of(recompute=recompute), fsdp=True, lora=LoraConfig(dropout=dropout))
    trainer = Trainer(TrainerSpec(config, sys.argv[1], 0, 0), place)
    norms = [trainer.step(batch_of(version), version).grad_norm for version in (1, 2)]
    found.append([norms, *(trainer.logprobs(batch_of(4).samples[:1])[0].tolist() for _ in range(2))])
print(json.dumps(found))
"""


def test_dropout_changes_the_gradient_alike_with_and_without_recomputation(tmp_path):
    command = [sys.executable, "-c", SCRIPT, make_tiny_model(tmp_path / "tiny", initializer_range=0.1)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    (plain, *_), (kept, first, second), (recomputed, *_) = json.loads(done.stdout.splitlines()[-1])
    assert kept != pytest.approx(plain, rel=1e-2)
    assert recomputed == pytest.approx(kept, rel=1e-5)
    assert first == second
