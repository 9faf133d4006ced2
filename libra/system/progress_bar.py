"""A tqdm progress bar that does not set the `multiprocessing` start method as a side effect."""

from threading import RLock
from typing import Any, Final

from tqdm import tqdm

Bar: Final[Any] = type("Bar", (tqdm,), {})
# tqdm's default lock comes from `multiprocessing`. Creating it would set the start method, which is the
# user's choice.
Bar.set_lock(RLock())
