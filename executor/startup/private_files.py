"""Hides a job's own files from the sandboxes of its model."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from executor.storage.roots import default_root
from executor.tasks.tools.private import DATA, hide
from libra.config.reading.origin import typed
from libra.config.reading.tree import Document
from libra.system.cache_folder import cache_folder

_CACHE_VARIABLES: Final = (
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "HF_TOKEN_PATH",
    "APPTAINER_CACHEDIR",
)


def hide_job_files(document: Document, configs: Iterable[object]) -> None:
    """Hide the job's files, its environments' data, earlier runs, and the caches of data sets and tokens.

    Args:
        configs: The configs of the job's environments, which may read their `data_path` by any means.
    """
    hide("the job's file", filter(None, {typed(origin).file for origin in document.origins.values()}))
    hide(DATA, filter(None, (getattr(config, "data_path", "") for config in configs)))
    hide("earlier runs", filter(Path.exists, [default_root("").parent]))
    caches = [
        *(os.environ.get(name, "") for name in _CACHE_VARIABLES),
        f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface",
        "~/.apptainer",
    ]
    with suppress(RuntimeError):  # The user has no home folder.
        caches.append(str(cache_folder("")))
    hide("cached data sets or tokens", filter(os.path.exists, map(os.path.expanduser, caches)))
