"""The entry point of one trainer rank: `RANK=N python -m executor.trainer.worker SPEC.json`.

Importing this module is cheap and has no side effects, so helper processes can re-import it.
"""

import os
import sys

if __name__ == "__main__":
    from executor.trainer.loop.rank import main

    if status := main(sys.argv[1:]):
        sys.stderr.flush()
        # A clean exit would tear down process groups in which other ranks are still waiting.
        os._exit(status)
