"""Support for `cost.profile`, a preset of settings that model one RL framework (`catalogue/profiles.yaml`)."""

from typing import Final

from libra.config.reading.tree import Document
from libra.config.unchecked import has_key, value_at
from libra.cost.hardware import catalogue

PROFILE: Final = "cost.profile"
VERSIONS: Final = {
    "nemo_rl": "fitted to NeMo RL 0.3 to 0.6",
    "nemo_rl_0.8": "checked against NeMo RL 0.8",
    "verl": "fitted to broadcasts of verl's commit 1dda039b, and to logs of other versions",
    "verl_0.6": "fitted to on-policy steps of verl 0.5 and 0.6 on H20",
    "areal_0.3": "fitted to on-policy steps of AReaL 0.3 on H800",
    "slime": "fitted to no version",
}
"""The framework versions that each profile models. Other versions may be much faster or slower."""


def with_profile(document: Document) -> Document:
    """Return a copy of the config with unset keys filled from its `cost.profile` preset."""
    document = document.copy()
    name = value_at(document, PROFILE)
    if not isinstance(name, str) or name not in catalogue("profiles"):
        return document  # Validation reports an unknown name.
    for key, value in catalogue("profiles")[name].items():
        if not has_key(document, key):
            document.replace(key, value, f"profile {name}")
    return document
