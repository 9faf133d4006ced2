"""What the fork server of a sweep does once, so that no worker does it again. Importing this module does it."""

import gc
from contextlib import suppress

# The collector would walk the modules again and again, and in each worker it would copy their pages.
gc.disable()
try:
    import numpy.ma  # noqa: F401
    import pyarrow.compute  # noqa: F401

    import sim.sweeps.execute  # noqa: F401
    from libra.config.document import Document
    from libra.config.schema import ExperimentConfig
    from libra.config.validate import validate
    from libra.core.errors import UserError
    from sim.model.config import SimConfig

    for block in (ExperimentConfig, SimConfig):
        with suppress(UserError):  # The first validation builds pydantic's model, whatever it finds.
            validate(block, {}, Document())
finally:
    gc.freeze()
    gc.enable()
