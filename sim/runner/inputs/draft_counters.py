"""Reads a trained draft model's acceptance rates from a real run's `steps.jsonl`."""

import json
from contextlib import suppress
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.cost.serving.speculation import KEY, AcceptanceConfig, SpeculationConfig
from libra.record.derived.curves import STEPS_FILE, read_curve
from libra.system.attempts import RUN_FILE
from libra.system.tables.names import value_at

_LAST_STEPS: Final = 5
"""The number of recent steps to use. A frozen draft model's acceptance falls as the policy trains."""


def _draft(settings: Any) -> tuple[Any, str] | None:
    method = value_at(settings, "method")
    return (method, value_at(settings, "draft_model") or "") if method else None


def counted_acceptance(run: Path) -> SpeculationConfig | None:
    """Return a real run's latest speculative decoding config, with its measured acceptance rates.

    Returns None unless the method is a trained one (`eagle3` or `mtp`).

    Raises:
        UserError: If the draft counters are missing or corrupt.
    """
    given: Any = None
    with suppress(OSError, ValueError):
        given = value_at(json.loads((run / RUN_FILE).read_bytes()), f"config.{KEY}")
    if not (steps := run / STEPS_FILE).is_file() and not value_at(given, "enabled"):
        return None
    rows = [row for row in read_curve(steps) if "drafts" in row][-_LAST_STEPS:]
    # A resume may have changed or disabled the draft model, so use the latest step that has counters.
    drafts = [_draft(row["drafts"]) or _draft(given) for row in rows]
    newest = drafts[-1] if drafts else _draft(given) if value_at(given, "enabled") else None
    if newest is None or newest[0] not in ("eagle3", "mtp"):
        return None
    rows = rows[len(rows) - len(list(takewhile(lambda each: each == newest, reversed(drafts)))) :]
    try:
        drafted, accepted = (
            [sum(counts) for counts in zip(*(row["drafts"][name] for row in rows), strict=False)]
            for name in ("drafted", "accepted")
        )
        rates = [min(1.0, kept / offered) for kept, offered in zip(accepted, drafted, strict=True) if offered]
        if not rates:
            raise UserError(
                f"{run / STEPS_FILE}: no step has counted a draft; run longer, or with smaller batches"
            )
        source = f"steps {rows[0]['version']} to {rows[-1]['version']} of {run.resolve().name}"
        totals = tuple(round(total, 3) for total in accumulate(accumulate(rates, min)))
        context_tokens = value_at(given, "acceptance.context_tokens") or AcceptanceConfig().context_tokens
        return SpeculationConfig(
            method=newest[0],
            num_speculative_tokens=len(totals),
            acceptance=AcceptanceConfig(totals, context_tokens=context_tokens, measured_on=source),
            draft_model=newest[1],
        )
    except (KeyError, TypeError, ValueError):
        raise UserError(f"{run / STEPS_FILE}: its counts of drafts are damaged; give another run") from None
