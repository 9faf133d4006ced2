"""`python -m executor`."""

import sys

from executor.importing import lasting_imports

if __name__ == "__main__":  # the trainer's helpers are spawned and import this module again
    with lasting_imports():
        from executor.cli.main import main
    sys.exit(main())
