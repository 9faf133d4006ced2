"""The order of the checks, their deadlines, and what becomes of the others when one fails."""

import asyncio
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from executor._selftest import hosts, runs
from executor._selftest.report import CACHES, LOGS, Row
from executor._selftest.site import MODEL, Site
from executor.runtime.store.run_state import RunState
from executor.startup._checks.memory import Verdict
from libra.config._sources.env_table import VARIABLES
from libra.core.errors import UserError, file_system_error
from libra.system._usercode.shadowing import module_command


class Check(NamedTuple):
    """needs: if one of these checks has failed, this one uses a single host, where it may still pass."""

    run: Callable[[Site, Path], Awaitable[Verdict]]
    needs: tuple[str, ...] = ()


_FILES: Final = ("hosts", "shared_folder")
_CLUSTER: Final = (*_FILES, "python", "gpus", "network", "collective")
CHECKS: Final = {
    "hosts": Check(hosts.hosts),
    "python": Check(hosts.python, ("hosts",)),
    "disk": Check(hosts.disk),
    "shared_folder": Check(hosts.shared_folder, ("hosts",)),
    "locks": Check(hosts.locks, _FILES),
    "renames": Check(hosts.renames, _FILES),
    "gpus": Check(hosts.gpus, ("hosts",)),
    "network": Check(hosts.network, ("hosts",)),
    "collective": Check(hosts.collective, ("hosts", "gpus", "network")),
    "engine": Check(runs.engine, _CLUSTER),
    "trainer": Check(runs.trainer, _CLUSTER),
    "disk_sync": Check(runs.disk_sync, _CLUSTER),
    "direct_sync": Check(runs.direct_sync, _CLUSTER),
    "resume": Check(runs.resume, _CLUSTER),
    "colocation": Check(runs.colocation, _CLUSTER),
    "swap": Check(runs.swap, _CLUSTER),
    "loan": Check(runs.loan, _CLUSTER),
}
_MODEL_S: Final = 300.0
_STEPS_S: Final = 120.0
"""What a check gets beyond two starts of its programs."""
_ARCHIVE_S: Final = 45.0
"""Kept back from a job's time limit, to end the programs and write the archive."""
_CACHE_VARIABLES: Final = (
    "XDG_CACHE_HOME",
    "XDG_STATE_HOME",
    "HF_HOME",
    "VLLM_CACHE_ROOT",
    "VLLM_CONFIG_ROOT",
    "TRITON_CACHE_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "CUDA_CACHE_PATH",
    "FLASHINFER_WORKSPACE_BASE",
)


def write_model(site: Site) -> None:
    """Write the tiny model into the site's folder. Raises UserError."""
    argv = module_command(sys.executable, "executor.testing.tiny_model")
    argv += [str(site.folder / MODEL), "--initializer-range", "0.1"]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=_MODEL_S, check=False)
    except subprocess.TimeoutExpired:
        raise UserError(
            f"no model was written in {_MODEL_S:g} s; check its file system", place=site.folder
        ) from None
    if done.returncode:
        said = done.stderr.strip().rpartition("\n")[2]
        fix = "free space there, and use the Python of `make install-gpu` or `make install-real`"
        raise UserError(f"the tiny model cannot be written ({said})", place=site.folder, fix=fix)


def set_variables(folder: Path) -> None:
    """Keep this process's children inside the folder, off the internet, and on the self-test's own job."""
    for name in VARIABLES:  # What they say of the hosts is in the stored experiment.
        os.environ.pop(name, None)
    os.environ.update({name: str(folder / CACHES / name.lower()) for name in _CACHE_VARIABLES})
    os.environ["HF_HUB_OFFLINE"] = "1"
    os.environ["NCCL_DEBUG"] = "INFO"


def run_checks(site: Site, names: Collection[str], time_left_s: Callable[[], float]) -> Iterator[Row]:
    """Run these checks in their order, and yield a row after each."""
    failed: list[str] = []
    limit_s = 2 * site.plan().config.engines.startup_timeout_s + _STEPS_S
    for name in (each for each in CHECKS if each in names):
        began_s = time.monotonic()
        causes = [each for each in failed if each in CHECKS[name].needs]
        word, found = _outcome(name, site, min(limit_s, time_left_s() - _ARCHIVE_S), on_one_host=bool(causes))
        if causes:
            found += f" (tried on one host, since {causes[0]} failed)"
        if word == "failed":
            failed.append(name)
        yield Row(name, word, " ".join(found.split()), time.monotonic() - began_s)


def _outcome(name: str, site: Site, limit_s: float, *, on_one_host: bool) -> tuple[str, str]:
    folder = site.folder / LOGS / name
    if limit_s <= 0:
        return (
            "failed",
            "the job's time limit came first; give it more in slurm.time, or choose checks with --only",
        )
    try:
        folder.mkdir(parents=True)
        check = CHECKS[name].run(site.on_this_host() if on_one_host else site, folder)
        verdict = asyncio.run(asyncio.wait_for(check, limit_s))
    except runs.TooSmall as reason:
        return "skipped", str(reason)
    except UserError as error:
        return "failed", str(error)
    except TimeoutError:
        waits = "".join(f" ({each})" for each in RunState.read(folder / "run").waiting_for[:1])
        return "failed", f"it did not end within {limit_s:.0f} s{waits}; see the logs in {folder}"
    except OSError as error:
        return "failed", str(file_system_error(error))
    except Exception as error:  # A fault of Libra's must not cost the owner the other checks.
        with suppress(OSError):
            (folder / "traceback.log").write_text(traceback.format_exc(), encoding="utf-8")
        return "failed", f"Libra raised {error!r}; send the archive"
    return verdict.word, verdict.found
