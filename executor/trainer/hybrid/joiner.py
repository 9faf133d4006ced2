"""One rank of a joiner, a temporary trainer replica on GPUs lent by rollout.

Between loans, the rank keeps its process, process groups and compiled kernels, but no GPU tensors. A failure during
a loan terminates the rank and thus the whole joiner, which the core trainer drops.
"""

from typing import Any

import torch
import torch.distributed as dist

from executor.trainer.colocation.offload import Offloader
from executor.trainer.common.backend import Split, Work
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.hybrid.link import FOREVER_S, Address, Link
from executor.trainer.mcore.backend import MegatronBackend
from executor.trainer.mcore.model import RankPosition
from executor.trainer.models.shape import ModelShape, read_shape
from executor.trainer.spec import TrainerSpec
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import UserError


class ShareWorker(MegatronBackend):
    """The Megatron backend of a temporary trainer replica, without an optimizer or checkpoints.

    The policy loads from `folder`, and the reference model from `reference_folder`. None gives random
    weights.
    """

    def __init__(
        self,
        shape: ModelShape,
        config: TrainerConfig,
        place: RankPosition,
        folder: str | None,
        reference_folder: str | None,
    ) -> None:
        self._build(shape, config, place, folder, reference_folder)


class Joiner:
    """One rank of a temporary trainer replica that computes part of each batch, without an optimizer.

    For each loan of rollout GPUs, all ranks call `fetch` and then `follow` collectively.
    """

    def __init__(self, spec: TrainerSpec, place: RankPosition) -> None:
        self._spec, self._place = spec, place
        self.worker = ShareWorker(read_shape(spec.model_path), spec.config, place, None, spec.model_path)
        self._offloader = Offloader(self.worker.model, self.worker.reference)
        self._sizes = [
            (each.untyped_storage(), each.untyped_storage().nbytes()) for each in self.worker.weights
        ]
        self.link: Link | None = None
        self._newest = self._epoch = 0
        self._offload()

    @property
    def resident_bytes(self) -> int:
        """The device memory used by weights and gradients."""
        tensors = (*self.worker.weights, *self.worker.gradients)
        return sum(
            {each.untyped_storage().data_ptr(): each.untyped_storage().nbytes() for each in tensors}.values()
        )

    def fetch(self, address: Address, timeout_s: float) -> int:
        """Receive the core (permanent) trainer's weights, and return their version.

        This also runs a dummy training pass, whose gradients are zero.

        Raises:
            UserError: If `address` is stale, meaning that its replica id is no newer than the last one used.
            LinkError: If the transfer fails.
        """
        if address.member <= self._newest:
            raise UserError(f"joiner: {address.member} belongs to an earlier membership")
        self._newest, self._epoch = address.member, 0
        for storage, size in self._sizes:
            storage.resize_(size)
        self._offloader.restore()
        link = self.link = Link(address, self._place.rank, is_core=False, timeout_s=timeout_s)
        version = link.receive_snapshot(self.worker.weights)
        if set(all_gather_json(version, self._place.control)) != {version}:
            raise link.reject("the joiner's ranks fetched different versions")
        link.timeout_s = self._spec.timeout_s  # The core trainer may be busy with other joiners.
        self.worker.model.zero_grad_buffer()
        self.worker.accumulate(Work.weightless(), Split(self._place.dp_size, 0, 1))
        return version

    def follow(self) -> None:
        """Execute the core trainer's commands until `leave`, then free the GPU. Raises LinkError."""
        link = self.link
        assert link is not None
        while True:
            order = link.receive(FOREVER_S)
            if order["epoch"] < self._epoch:
                raise link.reject(
                    f"an order of membership epoch {order['epoch']} came in epoch {self._epoch}"
                )
            self._epoch = order["epoch"]
            self.obey(link, order["do"], {"epoch": order["epoch"], "order": order["order"]})
            if order["do"] == "leave":
                break
        link.close()
        self.link = None
        self._offload()

    def obey(self, link: Link, name: str, answer: dict[str, Any]) -> None:
        """Execute the core trainer's command `name`, and reply if the command requires it.

        `answer` contains the fields that a reply must echo to identify the command.
        """
        worker = self.worker
        if name == "weights":
            link.receive_into(worker.weights)
        elif name == "gradients":
            split, work = Split(**link.receive()), Work.receive(link)
            worker.model.zero_grad_buffer()
            link.send(answer | {"sums": worker.accumulate(work, split)})
            link.send_tensors(worker.gradients)
        elif name == "logprobs":
            split, work = Split(**link.receive()), Work.receive(link)
            flat = worker.logprobs(work, split)
            link.send(answer)
            link.send_tensors([flat])
        elif name == "zero_sync":
            link.send(answer)
            link.send_tensors(worker.gradients)
        elif name == "activate":
            dist.barrier(group=self._place.control)
            link.send(answer)
        elif name in ("roll_call", "leave"):
            link.send(answer)
        else:
            raise link.reject(f"no order {name!r}")

    def _offload(self) -> None:
        """Free the GPU, discarding the weights because the next loan brings newer ones."""
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        for storage, _ in self._sizes:
            storage.resize_(0)
        self._offloader.offload()
        dist.barrier(group=self._place.control)
