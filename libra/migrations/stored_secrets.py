"""Removes the secrets that earlier releases stored in `run.json`, so that a resume compares like with like."""

from collections.abc import Mapping
from typing import Any

from libra.migrations.run_folder import EARLIER_CONFIG
from libra.system.secrets.removing import remember_secrets, without_secrets


def without_stored_secrets(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of `run.json` without secrets."""
    remember_secrets(known.get("config"))  # Its warnings may quote them.
    found = {
        **known,
        **{key: without_secrets(known[key]) for key in ("config", EARLIER_CONFIG) if key in known},
    }
    if known.get("warnings"):
        found["warnings"] = without_secrets([without_secrets(line) for line in known["warnings"]])
    if known.get("inputs"):
        found["inputs"] = {**known["inputs"], "training": _of_settings(known["inputs"]["training"])}
    if known.get("curves"):
        found["curves"] = list(map(_of_settings, known["curves"]))
    return found


def _of_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Remove secrets from the values of config keys. The other names are phrases, and their values digests."""
    return {**values, **without_secrets({key: value for key, value in values.items() if " " not in key})}
