"""A run's journal is left alone while its driver may be alive on another host."""

import json
import time

import pytest

from libra.results.attempts import _has_driver
from libra.system.attempts import STATE_FILE


@pytest.mark.parametrize(
    ("silent_s", "exit_status", "is_alive"), [(-3600, None, True), (3600, None, False), (0, 1, False)]
)
def test_by_its_heartbeat(tmp_path, silent_s, exit_status, is_alive):
    """A heartbeat from the future is recent however slowly this test runs."""
    state = {"host": "another host", "exit_status": exit_status, "heartbeat_at": time.time() - silent_s}
    (tmp_path / STATE_FILE).write_text(json.dumps(state))
    assert _has_driver(tmp_path) == is_alive
