"""Gives `--set` (`set=` in Python) precedence over sweep axes, as in `executor run --cell`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any

from libra.config.document import apply_overrides
from libra.config.key_tree import dotted, leaves
from libra.config.reading.origin import Origin, Rank
from libra.config.reading.tree import Document, KeyPath
from libra.config.unchecked import defaults_of, has_key, origin_at, value_at
from libra.core.errors import UserError
from libra.job.loading.aliases import rename_aliases
from libra.job.policies.sections import SECTIONS, kind_key, section_key

Points = Mapping[str, Mapping[str, Mapping[str, Any]]]
"""The config overrides of a sweep, by axis and then by point name."""


def assignments(base: Document) -> dict[str, Any]:
    """Return the config values given by `--set` or `set=`, except the seed, by dotted key.

    An assigned mapping is flattened into its individual values, unless its keys contain dots.
    """
    return _values_with_rank(base, Rank.ASSIGNMENT)


def assign(document: Document, base: Document, values: Mapping[str, Any]) -> list[str]:
    """Restore the `--set` values that a sweep axis overwrote in `document`, and return their keys."""
    replaced = [key for key, value in values.items() if value_at(document, key) != value]
    for key in replaced:
        apply_overrides(document, {key: values[key]}, origin_at(base, key))
    return replaced


def limit_to_their_policies(arms: Sequence[Document], assigned: Iterable[str]) -> list[str]:
    """Remove `--set` policy settings from the sweep variants whose policy does not accept them.

    Modifies the variants' configs (`arms`) in place, and returns notes for the user. A setting that no
    variant accepts is kept, so that validation rejects it.
    """
    notes: list[str] = []
    for role in SECTIONS:
        prefix = f"{section_key(role)}."
        names = {key.removeprefix(prefix).partition(".")[0] for key in assigned if key.startswith(prefix)}
        for name in sorted(names - {kind_key(role)}):
            lacking = [arm for arm in arms if name not in defaults_of(arm, role, prefix + kind_key(role))]
            if 0 < len(lacking) < len(arms):
                notes.append(f"note: {prefix}{name} applies only to the arms whose policy has that setting")
                for arm in lacking:
                    arm.remove(prefix + name)
    return notes


def assignment_warnings(base: Document, points: Points) -> Iterator[str]:
    """Yield a warning for each key on which a sweep axis conflicts with `--set` or an environment variable.

    Raises UserError if a `--set` value would make two points of an axis identical.
    """
    base = base.copy()
    rename_aliases(base)
    assigned, exported = assignments(base), _values_with_rank(base, Rank.VARIABLE)
    for axis, named in points.items() if assigned or exported else ():
        documents = {name: base.copy() for name in named}
        for name, document in documents.items():
            # Apply the point at top precedence to reveal what it would override, under a key or its alias.
            apply_overrides(document, named[name], Origin(f"{axis}={name}", Rank.ARGUMENT))
            rename_aliases(document)
        for key, value in exported.items():
            if any(value_at(document, key) != value for document in documents.values()):
                yield f"{origin_at(base, key)}: points of the axis {axis} replace {key}; use --set to override them"
        before = {name: document.copy().tree for name, document in documents.items()}
        stated = {name: Document(tree) for name, tree in before.items()}
        keys = {name: assign(document, base, assigned) for name, document in documents.items()}
        for first, second in combinations(named, 2) if any(keys.values()) else ():
            if before[first] != before[second] and documents[first].tree == documents[second].tree:
                key = [*keys[first], *keys[second]][0]
                raise UserError(
                    f"{origin_at(base, key)}: {key} is what tells {axis}={first} from {axis}={second}; leave it "
                    f"out, or remove the axis {axis} from sweep.axes"
                )
        for key in dict.fromkeys(key for own in keys.values() for key in own):
            # Skip points that replace the key's section without setting the key, because they lose nothing.
            names = [name for name, own in keys.items() if key in own and has_key(stated[name], key)]
            if names:
                listed = ", ".join(names)
                yield f"{origin_at(base, key)}: overrides {key} in these points of the axis {axis}: {listed}"


def _values_with_rank(base: Document, rank: Rank) -> dict[str, Any]:
    values = {dotted(path): value for path, value in leaves(base.tree, _has_plain_keys)}
    return {
        key: value for key, value in values.items() if key != "seed" and origin_at(base, key).rank is rank
    }


def _has_plain_keys(path: KeyPath, value: Any) -> bool:
    return isinstance(value, dict) and not any("." in str(name) for name in value)
