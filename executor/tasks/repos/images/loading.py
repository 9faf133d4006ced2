"""Loading of repair tasks for Apptainer, with image names resolved to local paths if possible."""

from dataclasses import replace
from pathlib import Path
from typing import Final

from executor.tasks.datasets.loading import Loaded, load
from executor.tasks.datasets.rows import BadRow, LeftOut, Row
from executor.tasks.repos.images.folder import FIXES_FILE, ImageFolder
from executor.tasks.repos.images.names import beside, is_path
from executor.tasks.repos.tasks import RepairTask, read_task
from executor.tasks.tools.private import hide

FILL_COMMAND: Final = "python -m executor images JOB"
_IMAGES: Final = "tasks' images, with their hidden tests"


def data_folder(data_path: str | Path) -> Path:
    """Return the folder against which a dataset's relative paths are resolved."""
    path = Path(data_path)
    return path if path.is_dir() else path.parent


def located(image: str, data_path: str | Path, images: ImageFolder | None) -> str | None:
    """Resolve a dataset row's image to the path or name that Apptainer should start.

    A prebuilt copy in the `images` folder is preferred. If that folder is given but has no copy, only a local
    path is accepted, and any other name gives None.
    """
    if images is not None and (entry := images.find(image)):
        return str(entry)
    own = beside(image, data_folder(data_path))
    return own if images is None or is_path(own) else None


def load_with_images(
    data_path: str, images_path: str, *, skip_bad_rows: bool, skip_unsolvable: bool
) -> tuple[Loaded[RepairTask], list[str]]:
    """Load repair tasks with their images resolved, plus notes on failing or untested reference fixes.

    Args:
        images_path: The folder of prebuilt images, or "" for none.

    Raises:
        UserError: If the dataset is unusable.
    """
    images = ImageFolder(images_path) if images_path else None
    hide(_IMAGES, [images_path] if images_path else [])
    problems: list[str | None] = []

    def task_of(row: Row) -> RepairTask:
        task = read_task(row, data_folder(data_path), in_container=True)
        if (image := located(task.image, data_path, images)) is None:
            raise BadRow(f"its image {task.image} is not in {images_path}, which `{FILL_COMMAND}` fills")
        if is_path(image):
            hide(_IMAGES, [image])
        problem = images.problem_of(task) if images else ""
        if problem and skip_unsolvable:
            raise LeftOut("unsolvable")
        problems.append(problem)
        return replace(task, image=image)

    loaded = load(data_path, task_of, skip_bad_rows=skip_bad_rows)
    notes: list[str] = []
    if unsolvable := sum(map(bool, problems)):
        notes.append(
            f"the true fixes of {unsolvable:,} tasks do not earn 1 ({Path(images_path, FIXES_FILE)})"
        )
    if untried := problems.count(None):
        notes.append(f"the true fixes of {untried:,} tasks were not tried; `{FILL_COMMAND}` does that")
    return loaded, notes
