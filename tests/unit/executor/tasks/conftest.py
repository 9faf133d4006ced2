from tests.support.apptainer import site  # noqa: F401 - a fixture
from tests.support.confinement import no_namespaces, outside  # noqa: F401 - fixtures
