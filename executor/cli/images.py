"""The `images` command, which builds an `r2e_gym` job's container images and tests each task's known solution."""

import argparse
import asyncio
import signal
from pathlib import Path
from typing import Any

from executor.cli.error_file import say
from executor.cli.loading import load, show_config
from executor.storage.run_state import Exit
from executor.tasks.environments.registry import find_environment
from executor.tasks.repos.containers import ContainerRuntime
from executor.tasks.repos.images.filling import Filling, Options, read_data
from executor.tasks.repos.images.folder import ImageFolder
from libra.config.executor.block import ExecutorConfig
from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.workloads.environment import EnvironmentWorkload


def images(args: argparse.Namespace) -> int:
    """Build the job's missing container images. Return 1 if any is still missing or fails to start."""
    if args.jobs < 1:
        raise UserError(f"--jobs: must be at least 1, got {args.jobs}")
    resolved = load(args)
    if args.show_config:
        return show_config(resolved)
    task = _task_config(resolved)
    filling = Filling(
        ImageFolder(task.images_path),
        ContainerRuntime(task.backend, task.container, task.sandbox),
        read_data(_data_paths(resolved, task), skip_bad_rows=task.skip_bad_rows),
        Options(task.tests_time_limit_s, args.unpacked, args.archives, args.jobs, args.again),
        say,
    )
    try:
        asyncio.run(_run_until_signal(filling))
    except (KeyboardInterrupt, asyncio.CancelledError):
        say("interrupted; the same command continues with what is left")
        return Exit.STOPPED
    print(*filling.summary(), sep="\n")
    return Exit.FAILED if filling.failures else Exit.DONE


async def _run_until_signal(filling: Filling) -> None:
    """Run the image builds, and cancel them on SIGHUP or SIGTERM.

    Builds run in their own sessions, so they would otherwise survive a lost terminal or a login node's time
    limit.
    """
    task = asyncio.create_task(filling.run())
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # nohup ignores SIGHUP.
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    await task


def _task_config(resolved: Resolved) -> Any:
    workload = resolved.experiment.workload
    if not isinstance(workload, EnvironmentWorkload) or workload.environment.get("kind") != "r2e_gym":
        raise UserError(
            "only the task r2e_gym has images; name a job with it", key="workload.environment.kind"
        )
    config = find_environment(workload.environment, resolved.document).config
    if not config.images_path:
        raise UserError(
            "is missing; name the folder to fill, on a disk that all nodes share, and set backend: apptainer",
            key="workload.environment.images_path",
        )
    return config


def _data_paths(resolved: Resolved, task: Any) -> list[Path]:
    executor: ExecutorConfig = resolved.private["executor"]
    paths = [Path(task.data_path)]
    if held_out := executor.evaluation.data_path:
        paths.append(resolved.document.folder_of(("executor", "evaluation", "data_path")) / held_out)
    return paths
