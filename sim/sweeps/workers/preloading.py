"""Warms up a sweep's fork server on import, so that its workers need not repeat that work."""

import gc
from contextlib import suppress

# The garbage collector would rescan the modules repeatedly, and trigger copy-on-write in each worker.
gc.disable()
try:
    import numpy.ma  # noqa: F401
    import pyarrow.compute  # noqa: F401

    import sim.sweeps.execute  # noqa: F401
    from libra.config.reading.tree import Document
    from libra.config.schema import ExperimentConfig
    from libra.config.validate import validate
    from libra.core.errors import UserError
    from sim.backend.config import SimConfig

    for block in (ExperimentConfig, SimConfig):
        with suppress(UserError):  # The first validation builds the pydantic model, even if it fails.
            validate(block, {}, Document())
finally:
    gc.freeze()
    gc.enable()
