"""Name the settings of a real job that change its speed and that the simulator does not price."""

from typing import Any

from libra.config._executor.block import ExecutorConfig
from libra.config._shipped import manual_page
from libra.config.document import Document
from libra.config.job._executor_block import executor_settings
from libra.config.unchecked import value_at


def unpriced_warnings(document: Document) -> list[str]:
    """Return one line that lists such settings, or none. A CPU's costs are too rough for any of them to count."""
    if value_at(document, "hardware_config") == "CPU":
        return []
    slow = _slow_settings(executor_settings(document))
    given = {key: value for key, value in slow.items() if value and value_at(document, key) is not None}
    if not given:
        return []
    listed = ", ".join(f"{key}={value}" for key, value in given.items())
    return [
        f"not priced, although it changes a real run's speed: {listed}; see {manual_page('reference/costs')}"
    ]


def _slow_settings(executor: ExecutorConfig) -> dict[str, Any]:
    """Return the values of such settings by key. Each is false where it costs nothing."""
    return {
        "executor.engines.extra_args": list(executor.engines.extra_args),
        "executor.trainer.routing_replay": executor.trainer.routing_replay,
        "executor.weight_sync.verify_after_sync": executor.weight_sync.verify_after_sync,
        "executor.evaluation.interval_steps": executor.evaluation.interval_steps,
        "executor.checkpoint.interval_steps": executor.checkpoint.interval_steps,
        "executor.engines.dtype": executor.engines.dtype == "float32" and "float32",
    }
