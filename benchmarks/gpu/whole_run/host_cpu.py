"""CPU time of the driver and of vLLM's processes. Each is mostly one thread, so the busiest limits the rollout."""

# pyright: reportMissingModuleSource=false

import contextlib
from collections import defaultdict


def cpu_times_s() -> dict[str, float]:
    """The CPU seconds so far of this process, and of the engines below it, by role."""
    import psutil  # vLLM installs it

    driver = psutil.Process()
    found = defaultdict(float, driver=sum(driver.cpu_times()[:2]))
    for process in driver.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            words = process.cmdline()
            if words and words[0].startswith("VLLM::"):
                found["engine_core"] += sum(process.cpu_times()[:2])
            elif "--served-model-name" in words:
                found["api_server"] += sum(process.cpu_times()[:2])
    return dict(found)
