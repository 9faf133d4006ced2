"""Choose the executor's trainer backend for a real job, so that the simulator prices the one that runs."""

from typing import Any, Final, cast

from libra.config.document import Document, locate_files
from libra.config.job.priced_model import price_warnings
from libra.config.job.trainer_spec import IMPLEMENTATION
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.cost.training.layout_search import FSDP_SETTINGS

_FSDP: Final = "trainer.fsdp"


def with_real_backend(document: Document, *, runs: bool) -> Document:
    """Return the document with `trainer.fsdp` set where Megatron cannot train the job: for LoRA, or for its model.

    runs: the executor reads it. Otherwise a stored configuration stays as it is, because a replay needs that.
    """
    if value_at(document, IMPLEMENTATION) != "libra" or value_at(document, _FSDP) not in (None, False):
        return document
    if value_at(document, "trainer.lora") is not None:
        cause = "trainer.lora"
    elif (runs or not document.stored) and _only_fsdp_trains(document):
        cause = "model_arch_config"
    else:
        return document
    document = document.copy()
    document.replace(_FSDP, True, origin_at(document, cause))
    return document


def _only_fsdp_trains(document: Document) -> bool:
    """A job that neither backend could run keeps its settings, and is priced with a warning."""
    if value_at(document, "model_arch_config") is None or any(
        value_at(document, f"trainer.{key}") not in (None, *accepted)
        for key, accepted in FSDP_SETTINGS.items()
    ):
        return False
    tree = dict(document.tree)
    try:
        locate_files(tree, document)
        named = tree["model_arch_config"]
        model = find_model(cast(Any, named)) if isinstance(named, str | dict) else None
    except UserError:  # Validation reports it.
        return False
    if model is None or not model.layers or (model.weight_dtype, model.kv_dtype) != ("bf16", "bf16"):
        return False
    return not price_warnings(document)
