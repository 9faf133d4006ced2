"""A joiner's model, which computes a data-parallel share of the core trainer's batch."""

from executor.trainer._common.backend import Backend, Place
from executor.trainer._common.work import Split as Split  # released under this module
from executor.trainer._common.work import Work as Work
from executor.trainer._common.work import add_sums as add_sums
from executor.trainer._megatron.backend import MegatronBackend
from executor.trainer._models.shape import ModelShape
from executor.trainer.packing import Packer
from executor.trainer.spec import GrpoConfig, TrainerConfig


class ShareWorker(MegatronBackend):
    """The Megatron backend without an optimizer or checkpoints. Folders of None give random weights."""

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
    """`Backend` under a name and constructor that were released."""

    def __init__(self, place: Place, packer: Packer, settings: GrpoConfig) -> None:
        self.place, self.packer, self._settings = place, packer, settings
