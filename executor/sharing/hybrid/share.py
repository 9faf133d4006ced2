"""The model of a temporary trainer replica, which computes a data-parallel shard of each batch."""

from executor.trainer._common.backend import Backend, Place
from executor.trainer._common.work import Split as Split  # Re-exported for compatibility.
from executor.trainer._common.work import Work as Work
from executor.trainer._common.work import add_sums as add_sums
from executor.trainer._megatron.backend import MegatronBackend
from executor.trainer._models.shape import ModelShape
from executor.trainer.packing import Packer
from executor.trainer.spec import GrpoConfig, TrainerConfig


class ShareWorker(MegatronBackend):
    """The Megatron backend of a temporary trainer replica, without an optimizer or checkpoints.

    The policy loads from `folder`, and the reference model from `reference_folder`. None gives random
    weights.
    """

    def __init__(
        self,
        shape: ModelShape,
        config: TrainerConfig,
        place: Place,
        folder: str | None,
        reference_folder: str | None,
    ) -> None:
        self._build(shape, config, place, folder, reference_folder)


class Share(Backend):
    """A `Backend` that keeps an earlier release's name and constructor for compatibility."""

    def __init__(self, place: Place, packer: Packer, settings: GrpoConfig) -> None:
        self.place, self.packer, self._settings = place, packer, settings
