"""Error tolerance for traces: a few malformed records are skipped and reported, but many are an error."""

import re
from typing import Final

import numpy as np
import numpy.typing as npt

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.system.tables.table import Table
from libra.workloads.formats.trace import REWARD_COLUMNS, TOKEN_COLUMNS

MISSING_WORDS: Final = frozenset(("", "nan", "-nan", "none", "null", "na", "n/a", "#n/a", "<na>"))
_MAX_ERROR_FRACTION: Final = 0.05
_NUMERAL: Final = re.compile(r"[+]?\d[\d\s.,']*(e[+-]?\d+)?|[.,]\d+", re.I)
"""Matches number-like cells, which are never skipped. One that fails to parse, such as `1,250`, is ambiguous."""


class Faults:
    """A counter for one kind of parse error, which also keeps the first error."""

    def __init__(self) -> None:
        self.count = 0
        self._first: UserError | None = None

    def add(self, error: UserError, count: int = 1) -> None:
        """Record `count` parse errors, of which `error` is the first."""
        self.count += count
        self._first = self._first or error

    def excused(self, total: int, code: str, what: str) -> list[Finding]:
        """Return a warning that summarizes the parse errors, if any.

        Args:
            total: The number of records read.
            what: The problem, in words.

        Raises:
            UserError: The first error, if more than 5 % of the records failed.
        """
        if self._first is None:
            return []
        if self.count > _MAX_ERROR_FRACTION * total:
            raise self._first
        return [Finding.warning(code, f"{self.count:,} of {total:,} {what}; the first is {self._first}")]


def without_bad_rows(table: Table) -> tuple[Table, list[Finding]]:
    """Drop trajectories with non-numeric token counts, and return the table and warnings.

    Raises:
        UserError: If too many token counts or rewards are malformed.
    """
    table, of_rewards = _clean_rewards(table)
    errors: list[UserError] = []
    is_malformed = np.zeros(table.num_rows, dtype=np.bool_)
    for name in TOKEN_COLUMNS:
        try:
            table.ints(name)
        except UserError as error:
            is_malformed |= _is_non_numeric(table, name)
            errors.append(error)
    if not is_malformed.any():  # Any remaining errors are raised when the turns are read.
        return table, of_rewards
    owners = (
        table.codes("trajectory_id")[1] if table.has("trajectory_id", "turn") else np.arange(table.num_rows)
    )
    faults = Faults()
    faults.add(errors[0], len(np.unique(owners[is_malformed])))
    warnings = faults.excused(
        int(owners.max()) + 1, "bad_lengths", "rollouts have an invalid length, and are left out"
    )
    return table.take(np.flatnonzero(~np.isin(owners, owners[is_malformed]))), [*of_rewards, *warnings]


def _is_non_numeric(table: Table, name: str) -> npt.NDArray[np.bool_]:
    texts, codes = table.codes(name)
    return np.array([_NUMERAL.fullmatch(text) is None for text in texts])[codes]


def _clean_rewards(table: Table) -> tuple[Table, list[Finding]]:
    """Blank out non-numeric reward cells, and return the table and warnings.

    Words such as `null` or `n/a` are always accepted. Other text raises `UserError` if it fills over 5 % of rows. An
    ambiguous number, such as `1,250`, is not blanked.
    """
    name = table.first_of(*REWARD_COLUMNS)
    if name is None or _reward_error(table, name) is None:
        return table, []
    texts, codes = table.codes(name)
    texts = ["" if text.lower() in MISSING_WORDS else text for text in texts]
    table = table.with_columns(**{name: np.array(texts, dtype=object)[codes]})
    if (error := _reward_error(table, name)) is None:
        return table, []
    is_word = [bool(text) and not _NUMERAL.fullmatch(text.removeprefix("-")) for text in texts]
    is_malformed = np.array(is_word)[codes]
    if not is_malformed.any():
        raise error
    faults = Faults()
    faults.add(error, int(is_malformed.sum()))
    warnings = faults.excused(table.num_rows, "bad_rewards", "rewards are not numbers, and count as missing")
    return table.with_columns(
        **{name: np.where(is_malformed, "", np.array(texts, dtype=object)[codes])}
    ), warnings


def _reward_error(table: Table, name: str) -> UserError | None:
    try:
        table.scores(name)
    except UserError as error:
        return error
    return None
