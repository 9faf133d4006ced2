"""Opens a run's trajectory history, which is written by default so that later runs' routers can learn.

The history spans all attempts. It is stored in the run folder, or at the config's `cmlfq_tree_path` if set. A
lock prevents two runs from writing the same files at once.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.job.resolved import Resolved
from libra.record.trajectory_history import SYNC_EVERY, RunHistory, log_file
from libra.system.locks import take_lock

DEFAULT_TREE: Final = "cmlfq_tree"


@contextmanager
def history_of(resolved: Resolved, root: Path, say: Callable[[str], None]) -> Iterator[RunHistory]:
    """Yield the run's trajectory history, locked for writing, or an empty history if no scheduling policy uses it.

    Raises UserError.
    """
    paths = resolved.history_paths()
    if paths is None:
        yield RunHistory((), None, say=say, sync_every=SYNC_EVERY)
        return
    stem = paths.stem(root, DEFAULT_TREE)
    assert stem is not None
    lock_file = log_file(stem, 0).with_suffix(".lock")
    try:
        lock_file.parent.mkdir(parents=True, exist_ok=True)
        lock = take_lock(lock_file)
    except OSError as error:
        raise UserError(
            f"{stem}: cannot be written ({error.strerror}); give another cmlfq_tree_path"
        ) from error
    if lock is None:
        raise UserError(f"{stem}: another run is writing there; wait for it, or give another cmlfq_tree_path")
    try:
        with closing(RunHistory(paths.warm(), stem, say=say, sync_every=SYNC_EVERY)) as history:
            yield history
    finally:
        lock.let_go()
