"""Writes the manual's table of TRL's and verl's names from the one that `executor.train` and `advise` read."""

from collections.abc import Iterator

from libra.config.trl import ADAM, GRPO, LORA, ONLY, SETTINGS
from tools.config_tables import table

_NUM_NAMED = 5


def names_of_others() -> Iterator[str]:
    """Yield a row for each of Libra's keys, and the start of the list of refusals."""
    rows: dict[str, tuple[list[str], list[str]]] = {}
    for name, each in (SETTINGS | LORA).items():
        key = each.key.replace(GRPO, "grpo.").replace(ADAM, "optimizer.")
        trl, verl = rows.setdefault(key, ([], []))
        trl.append(name)
        verl += filter(None, [each.verl])
    yield "`grpo` and `optimizer` are under `executor.trainer`, and verl's names omit `actor_rollout_ref`."
    yield ""
    cells = (
        [", ".join(f"`{name}`" for name in names) for names in (*row, [key])] for key, row in rows.items()
    )
    yield from table(("TRL", "verl", "Libra"), cells)
    named = ", ".join(f"`{name}`" for name in list(ONLY)[:_NUM_NAMED])
    yield f"Other values than the default are refused for {named} and {len(ONLY) - _NUM_NAMED} more."
