"""What IPython and Jupyter show of an error that Libra has explained: the user's own frames, and its one line."""

import traceback
from typing import Final

_PACKAGES: Final = frozenset({"libra", "sim", "executor", "typing", "contextlib"})


class ShownBriefly(Exception):
    """IPython asks an exception for its traceback by this method. `%debug` and `traceback` still have all frames."""

    _is_caused_by_users_code = False

    def _render_traceback_(self) -> list[str]:
        cause = self.__cause__ if self._is_caused_by_users_code else None
        frames = traceback.walk_tb(None if cause is None else cause.__traceback__)
        own = (
            each
            for each in frames
            if str(each[0].f_globals.get("__name__")).partition(".")[0] not in _PACKAGES
        )
        lines = [line.rstrip() for line in traceback.StackSummary.extract(own).format()]
        notes: list[str] = getattr(self, "__notes__", [])
        return [*lines, "; ".join([f"{type(self).__name__}: {self}", *notes])]
