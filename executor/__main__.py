"""The entry point for `python -m executor`."""

import sys

from executor.cli.main import main
from libra.system.fast_startup import calm_blas

if __name__ == "__main__":  # The trainer's spawned subprocesses import this module again.
    calm_blas()
    sys.exit(main())
