"""What it costs to change a cluster: starting, sleeping, waking and draining engines, joining a trainer, switching
roles, checkpoints.

Durations come from two fixed parts and bytes over a rate; which of the two is the cause was read off measurements on
H200 (vLLM 0.26.0; Qwen3-4B at TP 1 and Qwen3-14B at TP 1 and 2, whose weights take 7.5 and 27.5 GiB):

- start: 65.6 s (4B) and 58.4 s (14B) without a compile cache, so not by bytes: fixed. The second GPU cost 19.4 s
  more. These engines had random weights, so reading real ones comes on top, by bytes.
- sleep 1 (weights to host): 4.08 s and 11.81 s. Per GPU that is 0.54 and 0.86 s/GiB, and a straight line through both
  begins below 0; over the whole replica 0.54 and 0.43 s/GiB. So it is by bytes of the replica, whichever GPU holds
  them: a host that pins memory for the copy (which itself would take 0.15 and 0.27 s). 0.475 is within 12 % of both.
- sleep 2 (weights dropped): 0.075 and 0.145 s: per GPU.
- wake 2: 0.57 and 0.64 s: fixed. wake 1: 0.69 and 1.00 s: the same and one GPU's share over the bus, within 14 %.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Literal

from libra.core.errors import UserError
from libra.cost.hardware import BF16_BYTES, GIB
from libra.cost.stamped import stamp
from libra.cost.sync import H200, SyncCost
from libra.cost.training.layout import TrainLayout, stage_params
from libra.cost.training.memory import OPTIMIZER_BYTES

TORCHFT = "measured: torchft 0.2.0 around Megatron groups of TP 2, gloo on two CPU cores"


@dataclass(frozen=True, slots=True)
class TransitionCostConfig:
    """Cost of starting, suspending and resizing engines and the trainer."""

    start_cold_s: float = stamp(62.0, f"{H200}: 65.6 s (Qwen3-4B) and 58.4 s (Qwen3-14B), TP 1")
    """Engine start-up time without a compile cache, excluding reading the weights."""
    start_warm_s: float = stamp(
        31.0, f"{H200}: Qwen3-4B's server, TP 1; vLLM's own initialisation takes 13.6 s of that"
    )
    """Engine start-up time with a compile cache, excluding reading the weights."""
    start_tp_extra_s: float = stamp(19.4, f"{H200}: Qwen3-14B, 77.8 s at TP 2 against 58.4 s, both cold")
    """Additional start-up time above TP 1."""
    sleep_weights_s_per_gib: float = stamp(
        0.475, f"{H200}: 4.08 s (7.5 GiB, TP 1) and 11.81 s (27.5 GiB, TP 2)"
    )
    """Time per GiB to offload a replica's weights (sleep level 1)."""
    sleep_per_gpu_s: float = stamp(0.073, f"{H200}: level 2 took 0.075 s at TP 1 and 0.145 s at TP 2")
    """Time per GPU to go to sleep, at either level."""
    wake_fixed_s: float = stamp(0.6, f"{H200}: level 2 took 0.57 s at TP 1 and 0.64 s at TP 2")
    """Fixed time to wake from either sleep level."""
    join_boot_s: float = stamp(15.0, f"{TORCHFT}: imports")
    """Start-up time of a joining trainer replica, while the others keep training."""
    join_quorum_s: float = stamp(0.5, f"{TORCHFT}: late join")
    """Time for trainer replicas to agree on the new membership."""
    leave_s: float = stamp(1.3, f"{TORCHFT}: the quorum after a kill, heartbeat timeout 1.5 s")
    """Pause in training when a replica leaves."""
    checkpoint_fixed_s: float = stamp(2.8, "measured: Megatron-Core 0.19.2, 1.8 MB saved on two CPU cores")
    """Fixed time per checkpoint save or load."""
    pause_s: float = stamp(0.026, f"{H200}: Qwen3-4B, TP 1")
    """Time for a colocated engine to pause and forget its prefix cache, where it need not sleep."""
    resume_s: float = stamp(0.16, f"{H200}: 0.243 s with Qwen3-4B's handover, which is priced at 0.086 s")
    """Fixed time for such an engine to serve again, beside the handover of the weights."""

    def __post_init__(self) -> None:
        for name in self.__dataclass_fields__:
            if getattr(self, name) < 0.0:
                raise UserError(f"transition cost: {name} must not be negative, got {getattr(self, name)}")


@dataclass(frozen=True, slots=True)
class DrainTime:
    """seconds: until the last turn has ended. idle_gpu_s: GPU-seconds of slots that were empty by then, over slots:
    what draining wastes, since turns still running are useful work."""

    seconds: float
    idle_gpu_s: float


def worthwhile_drain_s(remaining_s: Sequence[float], moving_s: float) -> float:
    """How long a replica that is to go had better wait for its turns, in s; those left then move to others.

    remaining_s: expected seconds that each turn still takes. moving_s: what moving one costs, in seconds of such a
    replica: its context is computed again. While it waits, the places of turns that have ended are lost.
    """
    turns = sorted(remaining_s)
    best_s, least, lost, before_s = 0.0, moving_s * len(turns), 0.0, 0.0
    for ended, seconds in enumerate(turns):
        lost += (seconds - before_s) * ended / len(turns)
        before_s = seconds
        cost = lost + moving_s * (len(turns) - ended - 1)
        if cost < least:
            best_s, least = seconds, cost
    return best_s


@dataclass(frozen=True, slots=True)
class JoinTime:
    """A replica joins an elastic trainer. boot_s: only the joiner's. stall_s: everybody waits: quorum and state."""

    boot_s: float
    stall_s: float

    @property
    def total_s(self) -> float:
        """From the joiner's start to its first step."""
        return self.boot_s + self.stall_s


@dataclass(frozen=True, slots=True)
class TransitionCost:
    """Costs of changes, of the model and GPUs of `sync`.

    decoupled: data-parallel replicas come and go beside the trainer's own process groups. Otherwise these have to be
    made anew, which takes a restart.
    """

    sync: SyncCost
    config: TransitionCostConfig = TransitionCostConfig()
    decoupled: bool = True

    def start_s(self, tp: int, *, warm: bool) -> float:
        """Process start to ready of a replica of `tp` GPUs, its weights read from storage."""
        _check_tp(tp)
        fixed_s = self.config.start_warm_s if warm else self.config.start_cold_s
        extra_s = self.config.start_tp_extra_s if tp > 1 else 0.0
        return fixed_s + extra_s + self.sync.weights_gib / self.sync.config.storage_read_gib_per_s

    def sleep_s(self, tp: int, level: Literal[1, 2]) -> float:
        """An idle engine gives its GPU memory back; level 1 keeps the weights in host memory, level 2 drops them.

        With LoRA it is always level 1, since the trainer sends only the adapter.
        """
        _check_tp(tp)
        level = 1 if self.sync.model.lora else level
        kept_s = self.config.sleep_weights_s_per_gib * self.sync.weights_gib if level == 1 else 0.0
        return kept_s + self.config.sleep_per_gpu_s * tp

    def wake_s(self, tp: int, level: Literal[1, 2]) -> float:
        """A sleeping engine takes its memory again; after level 2 it has no weights until a load."""
        _check_tp(tp)
        level = 1 if self.sync.model.lora else level
        copy = self.sync.host_copy_gib_per_s(self.sync.config.h2d_gib_per_s)
        return self.config.wake_fixed_s + (self.sync.weights_gib / tp / copy if level == 1 else 0.0)

    def park_trainer_s(self, layout: TrainLayout) -> float:
        """A trainer leaves its GPUs: each copies its part of weights and optimizer states to pinned host memory. What
        it had of activations and gradients is dropped."""
        return self._trainer_gib(layout) / self.sync.host_copy_gib_per_s(self.sync.config.d2h_gib_per_s)

    def unpark_trainer_s(self, layout: TrainLayout) -> float:
        """And comes back."""
        return self._trainer_gib(layout) / self.sync.host_copy_gib_per_s(self.sync.config.h2d_gib_per_s)

    def _trainer_gib(self, layout: TrainLayout) -> float:
        """Weights and optimizer states of one GPU, on the first stage, which has most."""
        params = stage_params(self.sync.model, layout, first=True, last=layout.pp == 1).total
        shards = layout.dp * layout.cp if layout.use_distributed_optimizer else 1
        return params * (BF16_BYTES + OPTIMIZER_BYTES * self._trained_share / shards) / GIB

    @property
    def _trained_share(self) -> float:
        return self.sync.model.trained_params / self.sync.model.num_params

    def drain(self, remaining_s: Sequence[float], tp: int) -> DrainTime:
        """A replica of `tp` GPUs takes no new turn until those running, with so long to go, have ended."""
        _check_tp(tp)
        if not remaining_s:
            return DrainTime(0.0, 0.0)
        longest = max(remaining_s)
        idle = sum(longest - each for each in remaining_s) / len(remaining_s)
        return DrainTime(longest, tp * idle)

    def join(self, layout: TrainLayout) -> JoinTime:
        """One more data-parallel replica of `layout`: each of its GPUs gets weights and optimizer states from the GPU
        that holds the same shard, all at once over the network.

        With the distributed optimizer a replica's states are split over all; the joiner gets its share of the new
        split, and the weights.
        """
        if not self.decoupled:
            return self.restart()
        params = stage_params(self.sync.model, layout, first=True, last=layout.pp == 1).total
        shards = layout.dp + 1 if layout.use_distributed_optimizer else 1
        num_bytes = params * (BF16_BYTES + OPTIMIZER_BYTES * self._trained_share / shards)
        transfer_s = num_bytes / GIB / self.sync.network_gib_per_s
        return JoinTime(self.config.join_boot_s, self.config.join_quorum_s + transfer_s)

    def resize(self, before: TrainLayout, after: TrainLayout) -> JoinTime:
        """The trainer gets another size or layout; `boot_s` is that of GPUs which are new to it.

        With only DP changed, replicas join or leave while the rest stays up. Equal layouts: it moves to other GPUs,
        so some leave and some join. Anything else is another model on each GPU: all ranks start again, from a
        checkpoint.
        """
        if not self.decoupled or not _differ_in_dp_only(before, after):
            return self.restart()
        if after.dp < before.dp:
            return JoinTime(0.0, self.config.leave_s)
        joining = self.join(before)
        leave_s = self.config.leave_s if after.dp == before.dp else 0.0
        return JoinTime(joining.boot_s, joining.stall_s + leave_s)

    def resize_by_plan(self, before: TrainLayout, after: TrainLayout) -> JoinTime:
        """As `resize`, for a change that is no loan. The executor's trainer restarts for each of these."""
        return self.restart() if after.implementation == "libra" else self.resize(before, after)

    def restart(self) -> JoinTime:
        """The trainer saves a checkpoint, and all ranks start again from it."""
        return JoinTime(0.0, self.checkpoint_save_s() + self.config.join_boot_s + self.checkpoint_load_s())

    def to_trainer_s(self, tp: int, layout: TrainLayout, *, sleep_level: Literal[1, 2] = 2) -> float:
        """A drained engine of `tp` GPUs goes to sleep and its GPUs join the trainer. What draining takes is apart."""
        return self.sleep_s(tp, sleep_level) + self.join(layout).total_s

    def to_rollout_s(self, tp: int, *, sleep_level: Literal[1, 2] | None = 2, warm: bool = True) -> float:
        """GPUs leave the trainer and serve as a replica of `tp` with the newest weights.

        sleep_level: of the engine that sleeps on them; None starts one, with a compile cache if `warm`.
        """
        ready_s = self.start_s(tp, warm=warm) if sleep_level is None else self.wake_s(tp, sleep_level)
        return self.config.leave_s + ready_s + self.sync.load_s(tp)

    @property
    def checkpoint_gib(self) -> float:
        """bf16 weights, fp32 weights and Adam's moments: 14 bytes a parameter. With LoRA, 12 of the adapter."""
        if self.sync.model.lora:
            return self.sync.model.adapter_params * OPTIMIZER_BYTES / GIB
        return self.sync.model.num_params * (BF16_BYTES + OPTIMIZER_BYTES) / GIB

    def checkpoint_save_s(self) -> float:
        """Trainer's state to storage, all ranks writing."""
        return self.config.checkpoint_fixed_s + self.checkpoint_gib / self.sync.config.storage_write_gib_per_s

    def checkpoint_load_s(self) -> float:
        """And back."""
        return self.config.checkpoint_fixed_s + self.checkpoint_gib / self.sync.config.storage_read_gib_per_s


def _differ_in_dp_only(before: TrainLayout, after: TrainLayout) -> bool:
    """Compare field by field, since one layout's experts may not divide the other's DP."""
    names = (each.name for each in fields(TrainLayout) if each.name != "dp")
    return all(getattr(before, name) == getattr(after, name) for name in names)


def _check_tp(tp: int) -> None:
    if tp < 1:
        raise UserError(f"tp must be at least 1, not {tp}")
