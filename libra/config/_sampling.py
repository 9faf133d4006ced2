"""Lets each seed of a sweep or search sample a trace, so that its seeds are not copies of one run."""

from typing import Final

from libra.config._reading.origin import Origin
from libra.config.document import Document
from libra.config.unchecked import origin_at, value_at

_ORIGIN: Final = Origin("the default of sweeps")
_SECTIONS: Final = ("workload", "workload.simulated")


def sample_trace(document: Document) -> None:
    """Set `order: sample` for a turn table or a run without an order, in place.

    A trace that real engines play back keeps its order, so that the real run plays what was simulated.
    """
    for section in () if value_at(document, "executor.playback") else _SECTIONS:
        is_trace = value_at(document, f"{section}.kind") in ("turns", "run")
        if is_trace and "order" not in value_at(document, section):
            document.replace(f"{section}.order", "sample", _ORIGIN)


def keep_file_order(document: Document) -> None:
    """Undo `sample_trace`, in place."""
    for section in _SECTIONS:
        if origin_at(document, f"{section}.order") == _ORIGIN:
            del value_at(document, section)["order"]
            del document.origins[(*section.split("."), "order")]
