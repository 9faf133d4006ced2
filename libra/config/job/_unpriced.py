"""Name the settings of a real job that change its speed and that the simulator does not price."""

from typing import Any, Final

from libra.config._shipped import manual_page
from libra.config.document import Document
from libra.config.unchecked import value_at

_SLOW_IF_SET: Final = (
    "executor.engines.extra_args",
    "executor.trainer.routing_replay",
    "executor.weight_sync.verify_after_sync",
    "executor.evaluation.interval_steps",
    "executor.checkpoint.interval_steps",
)


def unpriced_warnings(document: Document) -> list[str]:
    """Return one line that lists such settings, or none. A CPU's costs are too rough for any of them to count."""
    if value_at(document, "hardware_config") == "CPU":
        return []
    given: dict[str, Any] = {key: value for key in _SLOW_IF_SET if (value := value_at(document, key))}
    if value_at(document, key := "executor.engines.dtype") == "float32":
        given[key] = "float32"
    if not given:
        return []
    listed = ", ".join(f"{key}={value}" for key, value in given.items())
    return [
        f"not priced, although it changes a real run's speed: {listed}; see {manual_page('reference/costs')}"
    ]
