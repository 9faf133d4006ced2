"""verl's replica and weight transfer for the running vLLM engines in `LIBRA_TEST_ENGINES`, which reload a folder."""

import os
import shutil

import ray
import requests
import torch
from safetensors.torch import save_file
from verl.workers.rollout.base import BaseRollout
from verl.workers.rollout.replica import RolloutReplica

from tests.support.verl_cpu.server import Server

ADDRESSES = os.environ["LIBRA_TEST_ENGINES"].split(",")


class Replica(RolloutReplica):
    async def launch_servers(self):
        self._server_address = ADDRESSES[self.replica_rank]
        actor = ray.remote(Server).options(name=f"engine{self.replica_rank}", num_cpus=0)
        lengths = self.config.prompt_length, self.config.response_length
        self._server_handle = actor.remote(self._server_address, *lengths)
        self.servers = [self._server_handle]


class Weights(BaseRollout):
    async def resume(self, tags):
        pass

    async def release(self):
        pass

    async def update_weights(self, weights, global_steps=None, **_):
        rank = torch.distributed.get_rank()
        folder, url = os.path.abspath(f"weights{rank}"), f"http://{ADDRESSES[rank]}"
        shutil.copytree(self.model_config.local_path, folder, dirs_exist_ok=True)
        tensors = {name: value.float().contiguous() for name, value in weights}
        save_file(tensors, f"{folder}/model.safetensors")
        order = {"method": "reload_weights", "kwargs": {"weights_path": folder}}
        requests.post(f"{url}/collective_rpc", json=order).raise_for_status()
        requests.post(f"{url}/reset_prefix_cache").raise_for_status()
        await ray.get_actor(f"engine{rank}").set_global_steps.remote(global_steps)
