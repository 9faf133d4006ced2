"""Prints an interpreter's packages and its host's limits as one line of JSON.

It runs as a script in any Python, so it imports nothing of Libra.
"""

import json
import platform
import resource
import sys
from importlib.metadata import distributions
from pathlib import Path

if __name__ == "__main__":
    driver = Path("/proc/driver/nvidia/version")
    limits = ("RLIMIT_NOFILE", "RLIMIT_MEMLOCK", "RLIMIT_NPROC", "RLIMIT_STACK")
    facts = {
        "python": platform.python_version(),
        "platform": platform.platform(),
        "gpu_driver": driver.read_text() if driver.exists() else None,
        "infiniband": sorted(each.name for each in Path("/sys/class/infiniband").glob("*")),
        "limits": {name: resource.getrlimit(getattr(resource, name)) for name in limits},
        # The first of a name is the one that gets imported.
        "packages": {
            str(each.metadata["Name"]).lower().replace("_", "-"): each.version
            for each in reversed(list(distributions()))
        },
    }
    sys.stdout.write(json.dumps(facts) + "\n")
