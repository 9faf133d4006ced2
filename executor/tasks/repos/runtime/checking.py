"""Preflight checks that a job's container images start and do not expose the host to agents."""

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from executor.tasks.repos.containers import ContainerPlace, ContainerRuntime
from executor.tasks.repos.images.damage import looks_damaged
from executor.tasks.repos.images.loading import FILL_COMMAND
from executor.tasks.repos.images.names import is_path
from executor.tasks.repos.runtime.commands import NETWORK
from executor.tasks.repos.runtime.exposure import Exposure, exposure_of, judge_exposure
from executor.tasks.repos.runtime.replies import NETWORK_FIX, needs_unpacking
from executor.tasks.tools.result import EnvironmentFailed
from libra.core.errors import UserError

_NUM_FIRST_TRIED: Final = 3
_NUM_DAMAGED_TRIED: Final = 8
_IN_SLURMS_CGROUP: Final = (
    "containers stay in the Slurm job's cgroup and share its memory, so memory_limit_bytes holds for each process "
    "only, and max_processes does not hold"
)


async def check_containers(
    runtime: ContainerRuntime, images: Sequence[str], *, has_folder: bool, skips: bool
) -> list[str]:
    """Check that containers start and are isolated from the host, and return notes and warnings.

    Only images that look damaged and the first few others are tried.

    Args:
        has_folder: Whether the images come from `images_path`, where all must start.
        skips: Whether any other image that fails to start only costs its episodes.

    Raises:
        UserError: If none of the first few images starts, or containers reach more than the job names.
    """
    problems: list[str] = []
    damaged = await asyncio.to_thread(_damaged, runtime, images)
    for image in damaged[:_NUM_DAMAGED_TRIED]:
        problems += (await _probe_image(runtime, image))[0]
    if problems and len(damaged) > _NUM_DAMAGED_TRIED:
        problems.append(f"{len(damaged) - _NUM_DAMAGED_TRIED:,} more images look damaged or are missing")
    exposure = None
    for image in sorted(images, key=set(damaged).__contains__)[:_NUM_FIRST_TRIED]:
        found, exposure = await _probe_image(runtime, image)
        problems += [problem for problem in found if problem not in problems]
        if exposure is not None:
            break
    if exposure is None and problems[-1].endswith(NETWORK_FIX):
        raise UserError(problems[-1], key="workload.environment.sandbox.network")
    if exposure is None or (problems and (has_folder or not skips)):
        if not has_folder:
            fix = f"check docker_image in the data, and that {runtime.backend} can start it on this machine"
            fix += ", or set skip_bad_rows: true" if exposure else ""
        elif needs_unpacking(problems[0]):
            fix = f"SIF files cannot be mounted here, so run `{FILL_COMMAND} --unpacked`"
        else:
            fix = "if the image is damaged, delete it and fill the folder again"
        others = f" (and {len(problems) - 1} more like it)" if has_folder and problems[1:] else ""
        key = "images_path" if has_folder else "backend"
        raise UserError(f"{problems[0]}{others}; {fix}", key=f"workload.environment.{key}")
    exposed = judge_exposure(exposure, runtime)
    if runtime.config.network and not exposure.has_network and NETWORK not in runtime.commands.start:
        raise UserError(
            f"has no effect on container.start; add the word {NETWORK} to that",
            key="workload.environment.sandbox.network",
        )
    dropped = [f"warning: {problem}; its episodes will be dropped" for problem in problems]
    notes = [_IN_SLURMS_CGROUP] if runtime.stays_in_slurm_cgroup else []
    return [*dropped, *notes, runtime.variables.withheld(os.environ), *exposed]


def _damaged(runtime: ContainerRuntime, images: Sequence[str]) -> list[str]:
    if runtime.backend != "apptainer" or runtime.has_own_start:
        return []
    return [image for image in images if is_path(image) and looks_damaged(Path(image))]


async def _probe_image(runtime: ContainerRuntime, image: str) -> tuple[list[str], Exposure | None]:
    """Start a trial container from `image`, and return any errors and what it can access on the host."""
    place = ContainerPlace(runtime, image)
    try:
        if problem := await place.open():
            return [problem], None
        return [], await exposure_of(place, runtime)
    except EnvironmentFailed as error:
        return [str(error)], None
    finally:
        place.close()
