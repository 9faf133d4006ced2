"""How many examples property tests try: a fixed quarter by default, and all, at random, under `make soak`."""

import os

from hypothesis import HealthCheck, settings

IS_SOAK = bool(os.environ.get("LIBRA_SOAK"))


def examples(full: int) -> int:
    """Return `max_examples` for a test that tries `full` examples in a soak run."""
    return full if IS_SOAK else max(full // 4, min(full, 10))


def load_profile() -> None:
    """Set Hypothesis's defaults. Its time limits are off, because they fail on a busy machine."""
    settings.register_profile(
        "libra",
        max_examples=examples(100),
        derandomize=not IS_SOAK,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("libra")
