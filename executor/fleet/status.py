"""The `status` command's output for a fleet: each pipeline's progress and who holds which GPUs."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from executor.fleet.folder import read_pool
from executor.fleet.plan import PIPELINES
from executor.storage.checkpoints import version_reached
from executor.storage.run_folder import CHECKPOINTS, stored_config
from executor.storage.run_state import RunState


@dataclass(frozen=True)
class PipelineStatus:
    """The progress of one pipeline in a fleet.

    Attributes:
        checkpoint: The step of the newest checkpoint.
    """

    phase: str
    step: int
    total_steps: int
    checkpoint: int
    first_error: str
    progress: str


@dataclass(frozen=True)
class FleetStatus:
    """The progress of a fleet's pipelines and their current GPU assignment.

    Attributes:
        gpus: One row per GPU holder and per waiting trainer, plus one for the free GPUs. Empty unless the
            fleet is running.
    """

    pipelines: dict[str, PipelineStatus]
    gpus: list[dict[str, str]]

    @property
    def num_saved(self) -> int:
        """The total number of checkpointed train steps across all pipelines."""
        return sum(each.checkpoint for each in self.pipelines.values())

    def rows(self) -> Iterator[tuple[str, str]]:
        """Yield the label and text of each status line."""
        for name, each in self.pipelines.items():
            steps = f"step {each.step} of {each.total_steps}, checkpoint {each.checkpoint}"
            yield (
                "pipeline",
                f"{name}: {each.phase}, {steps}{f'; {each.first_error}' if each.first_error else ''}",
            )
        for row in self.gpus:
            yield f"GPU {row['gpus']}", f"{row['pipeline']} {row['use']}".strip()


def fleet_status(root: Path, phase: str) -> FleetStatus | None:
    """Read the status of the fleet in `root`, or return None if `root` contains no fleet.

    Args:
        phase: The fleet's phase, which also applies to its unfinished pipelines.
    """
    names, gpus = read_pool(root)
    has_driver = phase in ("starting", "running", "saving")
    pipelines: dict[str, PipelineStatus] = {}
    for name in names:
        folder = root / PIPELINES / name
        state, saved = RunState.read(folder), version_reached(folder / CHECKPOINTS)
        own = phase if state.phase == "new" or (state.has_driver and not has_driver) else state.phase
        total_steps = (stored_config(folder) or {}).get("total_steps", 0)
        pipelines[name] = PipelineStatus(
            own, state.step, total_steps, saved, state.first_error, state.progress
        )
    return FleetStatus(pipelines, gpus if has_driver else []) if names else None
