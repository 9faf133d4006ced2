"""A progress bar that leaves the start method of `multiprocessing` to the user's program."""

from threading import RLock
from typing import Any, Final

from tqdm import tqdm

Bar: Final[Any] = type("Bar", (tqdm,), {})
# tqdm's own lock is one of `multiprocessing`, and making that fixes the start method.
Bar.set_lock(RLock())
