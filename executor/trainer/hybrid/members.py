"""The core trainer's management of joiners, the temporary trainer replicas of the Elastic Hybrid Pool.

A joiner is a full model copy with its own process groups and no optimizer. Each of its ranks links to a core
rank with the same shard. That rank adds the joiner's gradients to its own before the usual reduction, and
sends back the updated weights. The core's process groups, optimizer and checkpoints therefore never change.

A rank only records a link failure. All ranks then agree on which joiners are lost, and drop each of them
entirely before applying any gradient. The membership epoch increases whenever a joiner starts or stops
training. Each command carries its epoch and a sequence number, and mismatched replies are rejected.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from executor.trainer.common.backend import Backend, Split, Work, add_sums
from executor.trainer.common.exchange import all_gather_json
from executor.trainer.hybrid.link import Address, Link, LinkError
from executor.trainer.spec import TrainerSpec, running_layout
from libra.core.errors import UserError

_MAX_SLOWDOWN: Final = 2.0
"""A joiner's extra reply time beyond `silence_s`, as a multiple of the core trainer's time for equal work."""


@dataclass(slots=True, eq=False)
class _Member:
    """The core (permanent) trainer's state for one temporary trainer replica.

    Attributes:
        copy: The index of the core's model copy that is paired with this replica. Only that copy's ranks set
            `link` and `fetch`.
        updates: The number of optimizer steps that the replica's initial weights include.
        error: The failure that this rank observed.
    """

    number: int
    copy: int
    updates: int
    silence_s: float
    link: Link | None = None
    fetch: threading.Thread | None = None
    error: str = ""


class Members:
    """Coordinates training with joiners, the temporary trainer replicas on GPUs lent by rollout.

    Every rank of the core (permanent) trainer has an instance, and all must call the same methods in the same
    order.

    Attributes:
        num_repeated: The number of passes repeated because a joiner was lost.
    """

    def __init__(self, spec: TrainerSpec, worker: Backend) -> None:
        self._spec, self._worker, self._place = spec, worker, worker.place
        layout = running_layout(spec.config)
        self._joiner_dp = layout.copy_gpus // layout.model_gpus
        self._num_copies = layout.num_gpus // layout.copy_gpus
        # Ranks are ordered by pipeline stage, then by model copy.
        stage, index = divmod(self._place.rank, layout.num_gpus // layout.pp)
        self._copy, index = divmod(index, layout.copy_gpus // layout.pp)
        self._position = stage * layout.copy_gpus // layout.pp + index
        self._invited: dict[int, _Member] = {}
        self._active: list[_Member] = []
        self._lost: dict[int, str] = {}
        self._newest = self._epoch = self._order = self._updates = 0
        self.num_repeated = 0

    def __len__(self) -> int:
        return len(self._active)

    def status(self) -> dict[str, Any]:
        """Return the active temporary replicas' ids, and why each lost replica was dropped.

        The result's `epoch` counts changes to the active set. This is safe to call from any thread.
        """
        active, lost = [member.number for member in self._active], list(self._lost.items())
        return {"epoch": self._epoch, "active": active, "lost": lost}

    # Joining and leaving

    def invite(self, numbers: Sequence[int], version: int, timeout_s: float, silence_s: float) -> None:
        """Start sending a host copy of the weights to new temporary replicas, while training continues.

        Args:
            numbers: The replicas' ids.
            timeout_s: The time allowed to connect and to receive each piece of the weights.
            silence_s: The time allowed for each later reply.

        Raises:
            UserError: If an id is not higher than all earlier ones.
        """
        if min(numbers) <= self._newest:
            raise UserError(f"trainer: joiner {min(numbers)} belongs to an earlier membership")
        self._newest, snapshot = max(numbers), list[Tensor]()
        for number in numbers:
            linked = Counter(member.copy for member in (*self._active, *self._invited.values()))
            copy = min(range(self._num_copies), key=linked.__getitem__)
            member = self._invited[number] = _Member(number, copy, self._updates, silence_s)
            if copy == self._copy:
                snapshot = snapshot or [each.detach().to("cpu", copy=True) for each in self._worker.weights]
                send = partial(self._send_snapshot, member, version, snapshot, timeout_s)
                member.fetch = threading.Thread(target=send, name=f"joiner {number}", daemon=True)
                member.fetch.start()

    def _send_snapshot(self, member: _Member, version: int, snapshot: list[Tensor], timeout_s: float) -> None:
        address = Address(self._spec.master_address, self._spec.master_port, member.number)
        try:
            link = member.link = Link(address, self._position, is_core=True, timeout_s=timeout_s)
            if member.error:  # The joiner was dismissed while connecting.
                raise link.reject(member.error)
            link.send_snapshot(version, snapshot)
            link.timeout_s = member.silence_s
        except LinkError as error:
            member.error = str(error)

    def admit(self, numbers: Sequence[int]) -> None:
        """Add the temporary replicas with these ids to training, once they have fetched the weights.

        Each replica first completes a trial exchange of all-zero gradients, and receives any newer weights.

        Raises:
            UserError: If any replica fails to join. No replica is then added.
        """
        if late := [number for number in numbers if number not in self._invited]:
            raise UserError(f"trainer: joiner {late[0]} is not invited, or belongs to an earlier membership")
        joining = [self._invited.pop(number) for number in numbers]
        for member in joining:
            if member.fetch is not None:
                member.fetch.join(member.silence_s)
                if member.fetch.is_alive():
                    member.error = "it has not fetched the snapshot"
        self._send_command(joining, "zero_sync")
        self._for_each_link(joining, self._receive_zero_gradients)
        self._send_weights([member for member in joining if member.updates != self._updates])
        self._send_command(joining, "activate")
        self._for_each_link(joining, lambda _, link: self._receive_reply(link))
        if errors := self._errors(joining):
            for member in joining:
                _close(member)
            number, why = min(errors.items())
            raise UserError(f"trainer: joiner {number} did not join: {why}")
        self._active, self._epoch = [*self._active, *joining], self._epoch + 1

    def _receive_zero_gradients(self, member: _Member, link: Link) -> None:
        self._receive_reply(link)
        if sum(arrived.count_nonzero() for _, arrived in link.receive_like(self._worker.gradients)):
            raise link.reject("its gradients in the zero-sync are not zero")

    def dismiss(self, numbers: Sequence[int]) -> None:
        """Remove the temporary replicas with these ids, whether joining or active, and retire the ids.

        A later `invite` of one of these ids is rejected.
        """
        self._newest = max([self._newest, *numbers])
        leaving = [member for member in self._active if member.number in numbers]
        self._send_command(leaving, "leave")
        self._for_each_link(leaving, lambda _, link: self._receive_reply(link))
        self._drop(leaving)
        for number in numbers:
            self._lost.pop(number, None)
            if number in self._invited:
                _close(self._invited.pop(number))

    # Training

    def gradients(self, work: Work) -> dict[str, float]:
        """Compute the batch's gradients with help from the temporary replicas, and return the metrics.

        The gradient buffers are overwritten with the sum of this rank's gradients and those of its linked
        replicas, but not yet reduced across ranks. The pass repeats if a replica is lost.
        """
        while True:
            self._worker.zero_gradients()
            if (sums := self.accumulate(work)) is not None:
                return sums

    def accumulate(self, work: Work) -> dict[str, float] | None:
        """Add this rank's and its temporary replicas' gradients to the gradient buffers; return metrics.

        If a replica is lost, all ranks return None and the buffers are invalid.
        """
        split, start_s = self._distribute_work("gradients", work), time.monotonic()
        sums = self._worker.accumulate(work, split)
        allowed_s = _MAX_SLOWDOWN * (time.monotonic() - start_s)

        def add(member: _Member, link: Link) -> None:
            nonlocal sums
            sums = add_sums(sums, self._receive_reply(link, allowed_s)["sums"])
            for own, arrived in link.receive_like(self._worker.gradients):
                own += arrived

        self._for_each_link(self._active, add)
        return sums if self._is_complete() else None

    def logprobs(self, work: Work) -> Tensor:
        """Compute the batch's log-probs under the current weights, with help from temporary replicas.

        Every rank gets the full result, so it survives the loss of any replica.
        """
        while (flat := self._try_logprobs(work)) is None:
            pass
        dist.all_reduce(flat, group=self._place.control)
        return flat

    def _try_logprobs(self, work: Work) -> Tensor | None:
        split, start_s = self._distribute_work("logprobs", work), time.monotonic()
        flat = self._worker.logprobs(work, split)
        allowed_s = _MAX_SLOWDOWN * (time.monotonic() - start_s)

        def add(member: _Member, link: Link) -> None:
            self._receive_reply(link, allowed_s)
            for own, arrived in link.receive_like([flat]):
                own += arrived

        self._for_each_link(self._active, add)
        return flat if self._is_complete() else None

    def updated(self) -> None:
        """Send the new weights to the temporary trainer replicas after an optimizer step."""
        self._updates += 1
        self._send_weights(self._active)
        self._drop_lost()

    def _send_weights(self, members: list[_Member]) -> None:
        self._send_command(members, "weights")
        self._for_each_link(members, lambda _, link: link.send_tensors(self._worker.weights))

    def _distribute_work(self, name: str, work: Work) -> Split:
        """Assign each temporary replica a part of the batch, and return the permanent ranks' part.

        Unresponsive replicas are dropped first, to avoid a wasted pass. `name` is the command to run.
        """
        self._send_command(self._active, "roll_call")
        self._for_each_link(self._active, lambda _, link: self._receive_reply(link))
        self._drop_lost()
        core_dp, active = self._place.dp_size, self._active
        count = core_dp + len(active) * self._joiner_dp

        def give(member: _Member, link: Link) -> None:
            link.send(asdict(Split(count, core_dp + active.index(member) * self._joiner_dp, core_dp)))
            work.send(link)

        self._send_command(active, name)
        self._for_each_link(active, give)
        return Split(count, 0, core_dp)

    def _is_complete(self) -> bool:
        lost = self._drop_lost()
        self.num_repeated += lost
        return not lost

    # Messages and agreement

    def _for_each_link(self, members: Iterable[_Member], talk: Callable[[_Member, Link], object]) -> None:
        """Call `talk` for each healthy replica linked to this rank.

        Link failures are recorded rather than raised, so all ranks stay in lockstep.
        """
        for member in members:
            if member.link is not None and not member.error:
                try:
                    talk(member, member.link)
                except LinkError as error:
                    member.error = str(error)

    def _send_command(self, members: Iterable[_Member], name: str) -> None:
        self._order += 1
        self._for_each_link(
            members, lambda _, link: link.send({"do": name, "epoch": self._epoch, "order": self._order})
        )

    def _receive_reply(self, link: Link, more_s: float = 0.0) -> dict[str, Any]:
        answer = link.receive(link.timeout_s + more_s)
        if (answer.get("epoch"), answer.get("order")) != (self._epoch, self._order):
            raise link.reject(
                f"it answered order {answer.get('order')} of membership epoch {answer.get('epoch')}, not order "
                f"{self._order} of epoch {self._epoch}"
            )
        return answer

    def _errors(self, members: list[_Member]) -> dict[int, str]:
        """Gather from all ranks the errors of these temporary replicas, keyed by replica id.

        A replica is included if any rank has seen it fail. All ranks get the same result.
        """
        if not members:
            return {}
        own = [(member.number, member.error) for member in members if member.error]
        count = torch.tensor([len(own)], device="cpu")
        dist.all_reduce(count, group=self._place.control)
        found = all_gather_json(own, self._place.control) if count.item() else []
        return {number: why for pairs in reversed(found) for number, why in pairs}

    def _drop_lost(self) -> bool:
        errors = self._errors(self._active)
        self._lost = self._lost | errors
        self._drop([member for member in self._active if member.number in errors])
        return bool(errors)

    def _drop(self, members: list[_Member]) -> None:
        if members:
            self._active = [member for member in self._active if member not in members]
            self._epoch += 1
        for member in members:
            _close(member)


def _close(member: _Member) -> None:
    member.error = member.error or "it was dismissed"
    if member.link is not None:
        member.link.close()
