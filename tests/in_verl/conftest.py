"""The tests of `make soak-verl`. They need its environment, and a network namespace with only loopback."""

import pytest

from tests.support.verl_cpu import jobs


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    """The folder of the model that two running engines serve."""
    assert jobs.has_only_loopback(), "run these tests with `make soak-verl`"
    with jobs.engines(tmp_path_factory.mktemp("engines")) as folder:
        yield folder
