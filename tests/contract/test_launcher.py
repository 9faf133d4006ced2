"""The launchers of this machine keep the contract; Slurm's does in `tests/real/slurm/test_launcher.py`."""

import pytest

from tests.support.launcher_contract import LauncherContract


class TestOnThisMachine(LauncherContract):
    @pytest.fixture(params=["local", "static"])
    def kind(self, request, monkeypatch) -> str:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
        return request.param
