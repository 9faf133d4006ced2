"""The self-test runner, which runs the checks in order, with timeouts and fallbacks after failures."""

import asyncio
import os
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from executor.selftest import hosts, runs
from executor.selftest.report import CACHES, LINKS, LOGS, Row
from executor.selftest.site import Site
from executor.startup.checks.memory import Verdict
from executor.storage.run_state import RunState
from libra.core.errors import UserError, file_system_error
from libra.job.sources.env_table import VARIABLES


class Check(NamedTuple):
    """One self-test check and its prerequisites.

    Attributes:
        needs: The names of the prerequisite checks. If any has failed, the check runs on a single host, where
            it may still pass.
    """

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
    "context": Check(runs.context, _CLUSTER),
    "streaming": Check(runs.streaming, _CLUSTER),
    "swap": Check(runs.swap, _CLUSTER),
    "loan": Check(runs.loan, _CLUSTER),
    "whole_nodes": Check(runs.whole_nodes, _CLUSTER),
    "own_layout": Check(runs.own_layout, _CLUSTER),
}
_STEPS_S: Final = 120.0
"""The time allowed for a check, beyond the startup timeouts for starting its processes twice."""
_ARCHIVE_S: Final = 45.0
"""The time reserved before the job's time limit for stopping processes and writing the archive."""
_GENERAL_FOLDERS: Final = ("XDG_CACHE_HOME", "XDG_STATE_HOME")
_XDG_CACHE_DEPENDENTS: Final = ("HF_HOME", "VLLM_CACHE_ROOT")
_OTHER_CACHES: Final = (
    "VLLM_CONFIG_ROOT",
    "TRITON_CACHE_DIR",
    "CUDA_CACHE_PATH",
    "FLASHINFER_WORKSPACE_BASE",
)
"""Environment variables that relocate folders which default to the user's home directory."""


def set_variables(folder: Path, *, has_container: bool = False) -> None:
    """Set environment variables that keep child processes offline and out of the home directory.

    Variables that would override the self-test's config are unset. Cache locations that the user has set are
    kept.
    """
    for name in VARIABLES:  # Their host settings are already in the stored experiment.
        os.environ.pop(name, None)
    names = [*_OTHER_CACHES]
    if "XDG_CACHE_HOME" not in os.environ:
        names += _XDG_CACHE_DEPENDENTS
    if not has_container:  # These variables would also relocate the container image cache.
        names += _GENERAL_FOLDERS
    for name in names:
        os.environ.setdefault(name, str(folder / CACHES / name.lower()))
    os.environ["HF_HUB_OFFLINE"] = "1"
    os.environ["NCCL_DEBUG"] = "INFO"


def run_checks(site: Site, names: Collection[str], time_left_s: Callable[[], float]) -> Iterator[Row]:
    """Run the named checks in their standard order, yielding a result row after each."""
    failed: list[str] = []
    limit_s = 2 * site.plan().config.engines.startup_timeout_s + _STEPS_S
    for name in (each for each in CHECKS if each in names):
        began_s = time.monotonic()
        causes = [each for each in failed if each in CHECKS[name].needs]
        word, found = _run_check(
            name, site, min(limit_s, time_left_s() - _ARCHIVE_S), on_one_host=bool(causes)
        )
        if causes:
            found += f" (tried on one host, since {causes[0]} failed)"
        # Links that could be timed work, however slowly, so later checks can still use all hosts.
        if word == "failed" and not (site.folder / LOGS / name / LINKS).exists():
            failed.append(name)
        yield Row(name, word, " ".join(found.split()), time.monotonic() - began_s)


def _run_check(name: str, site: Site, limit_s: float, *, on_one_host: bool) -> tuple[str, str]:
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
    except Exception as error:  # A bug in Libra must not prevent the remaining checks.
        with suppress(OSError):
            (folder / "traceback.log").write_text(traceback.format_exc(), encoding="utf-8")
        return "failed", f"Libra raised {error!r}; send the archive"
    return verdict.word, verdict.found
