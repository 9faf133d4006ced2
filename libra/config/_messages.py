"""The released path of `ALSO`."""

from libra.core._parts import ALSO as ALSO
