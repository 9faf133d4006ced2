"""A script that prints the installed packages and the host's resource limits as one JSON line.

It imports nothing from Libra, so that it runs under any Python interpreter.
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
        # Reversed, because the first distribution with a given name is the one that gets imported.
        "packages": {
            str(each.metadata["Name"]).lower().replace("_", "-"): each.version
            for each in reversed(list(distributions()))
        },
    }
    sys.stdout.write(json.dumps(facts) + "\n")
