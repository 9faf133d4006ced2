"""How many examples property tests try: a fixed eighth by default, and all, at random, under `make soak`."""

import os

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

IS_SOAK = bool(os.environ.get("LIBRA_SOAK"))


def examples(full: int, in_ci: int = 0) -> int:
    """Return `max_examples` for a test that tries `full` examples in a soak run. in_ci: fewer, for dear examples."""
    return full if IS_SOAK else in_ci or max(full // 8, min(full, 10))


def soak_except(cases, *kept: int) -> list:
    """Mark all cases as `soak` but those at the `kept` positions. A tuple holds several parameters."""
    cases = list(cases)
    in_ci = {position % len(cases) for position in kept}
    return [case if i in in_ci else _in_soak(case) for i, case in enumerate(cases)]


def _in_soak(case):
    if isinstance(case, type(pytest.param())):
        return pytest.param(*case.values, marks=[*case.marks, pytest.mark.soak], id=case.id)
    return pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.soak)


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
    if not IS_SOAK:
        # Hypothesis also draws the constants of our loaded modules, so examples would depend on the tests before.
        assert providers._get_local_constants
        providers._get_local_constants = Constants
