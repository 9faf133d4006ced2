"""The model of a temporary trainer replica, which computes a data-parallel shard of each batch."""

from executor.trainer.common.backend import Place
from executor.trainer.mcore.backend import MegatronBackend
from executor.trainer.models.shape import ModelShape
from libra.config.executor.trainer import TrainerConfig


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
