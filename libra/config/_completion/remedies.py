"""Switches on what saves a trainer's memory, for a job that has no placement without it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from libra.config._completion.candidates import Settings, fitting
from libra.config._completion.refusal import first_fitting
from libra.config.document import Document
from libra.config.job._origins import PLANNED, fill
from libra.core.errors import UserError

REMEDIES: Final[Settings] = {
    "trainer.optimizer.optimizer_cpu_offload": True,
    "trainer.logits_chunk_tokens": 1024,
}
"""Neither changes what is learnt. They are switched on in this order, until a placement fits."""


def with_remedies(document: Document, placements: Sequence[Settings]) -> Settings:
    """Return the first placement that fits, after filling in the remedies that it needs. Raises UserError."""
    try:
        return first_fitting(document, placements)
    except UserError as error:
        refusal = error
    leaner, tried = document.copy(), dict[str, Any]()
    for key, value in REMEDIES.items():
        if not fill(leaner, {key: value}, PLANNED):  # The user has decided on it.
            continue
        tried[key] = value
        for settings in placements:
            with suppress(UserError):
                fitting(leaner, settings)
                fill(document, tried, PLANNED)
                return settings
    raise refusal
