"""Identifies the release that wrote a record, which a copy without git history cannot store itself."""

from collections.abc import Mapping
from typing import Any, Final

_CODE_HASHES: Final = {
    "8777ddf8c348": ("b6b72db42d052867", "45ee982e50acd273"),
    "fd46033cf04f": ("4890e9cfbd4a149f", "4c2bd50423f58895"),
    "35b1faf6ba4b": ("d20e3b9f2ec3541b", "2abc97b04426d067"),
    "8cffe68bfddc": ("704ebfce1e2bb34a", "afd6738c1a29b25c"),
    "c7ef70815ff8": ("f1c9dd02f73db430", "bd300ebb110b38c4"),
    "b441207ca254": ("6f4b064f92481b6f", "2515b009565374e2"),
    "66fb8e669860": ("f58e7d78dd0e507b", "d421d3bcd44f07b3"),
    "fe14e30bed96": ("b1bc8262cc0a5ae8", "c1fdfb7cdaf3da98"),
    "88f2e5fac405": ("774fcf5610b38336", "7d36fd67f0620c2c"),
    "88d391a77b93": ("0dee4af09874bfad", "01cfdb2b2794cdf1"),
    "79c1cf1a72c7": ("8397580246fd3801", "1445daef75bb83ba"),
}
"""Each release's commit, with the start of its `code_hash` for the simulator and for the executor."""


def commit_of(manifest: Mapping[str, Any]) -> str:
    """Return the commit whose unchanged code wrote a record, or "" if that is not known."""
    if manifest.get("commit") and not manifest.get("dirty"):
        return f"{manifest['commit']:.12}"
    recorded = str(manifest.get("code_hash"))
    return next((commit for commit, starts in _CODE_HASHES.items() if recorded.startswith(starts)), "")
