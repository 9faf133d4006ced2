"""Whose Ray connection a sweep uses, against a stand-in that starts nothing."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

import sim
from tests.system.tiny import write_experiment


@pytest.fixture
def ray(monkeypatch):
    """Runs each task when it is sent."""
    made = mock.Mock(**{"is_initialized.return_value": False})
    made.remote = lambda **_: lambda function: SimpleNamespace(remote=function)
    made.wait, made.get = lambda tasks: (tasks[:1], tasks[1:]), lambda task: task
    monkeypatch.setitem(sys.modules, "ray", made)
    return made


def sweep(folder, **backend):
    backend = {"kind": "ray", **backend}
    return sim.sweep(write_experiment(folder), ["round_robin"], seeds=2, backend=backend, out=folder / "out")


@pytest.mark.parametrize("address", ["auto", "local"])
def test_an_open_connection_is_used_and_stays_open(ray, tmp_path, capsys, address):
    ray.is_initialized.return_value = True
    assert sweep(tmp_path, address=address).status == "done"
    assert (ray.init.called, ray.shutdown.called) == (False, False)
    assert ("open Ray connection" in capsys.readouterr().err) == (address == "local")


def test_an_interrupt_cancels_only_the_sweeps_tasks(ray, tmp_path):
    ray.is_initialized.return_value, ray.wait = True, mock.Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        sweep(tmp_path)
    assert (ray.cancel.call_count, ray.shutdown.called) == (2, False)


@pytest.mark.parametrize("address", ["local", "auto"])
def test_libras_own_instance_starts_private_and_leaves_no_setting_behind(ray, tmp_path, monkeypatch, address):
    constants, seen = SimpleNamespace(ENABLE_RAY_CLUSTER=True), []
    monkeypatch.setitem(sys.modules, "ray._private.ray_constants", constants)
    monkeypatch.setenv("RAY_ADDRESS", "local")
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "1")

    def init(*_, **__):
        seen.extend([constants.ENABLE_RAY_CLUSTER, (Path.home() / "ray_bootstrap_config.yaml").exists()])
        seen.extend(
            os.environ[f"RAY_{name}"] for name in ("ENABLE_WINDOWS_OR_OSX_CLUSTER", "USAGE_STATS_ENABLED")
        )

    ray.init, before = init, dict(os.environ)
    assert sweep(tmp_path, address=address).status == "done"
    assert seen == [False, True, "0", "0"]
    assert (ray.shutdown.call_count, constants.ENABLE_RAY_CLUSTER, dict(os.environ)) == (1, True, before)
