"""The entry point for `python -m sim`, which is implemented in `sim.cli`."""

import sys

from libra.system.fast_startup import start_quickly
from sim.cli.main import main

if __name__ == "__main__":
    start_quickly()
    sys.exit(main())
