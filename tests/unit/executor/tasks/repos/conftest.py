from tests.support.apptainer import site  # noqa: F401 - a fixture
