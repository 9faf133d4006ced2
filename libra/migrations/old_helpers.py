"""The functions that pickles of releases 0.3 and 0.4 call when they load."""

import pickle
from typing import Any

from libra.usercode.pickling import cached, with_hints

_cached = cached


def load_entry(pickled: bytes) -> Any:
    return with_hints(*pickle.loads(pickled))
