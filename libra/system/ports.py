"""A parser for lists and ranges of TCP ports."""

from libra.core.errors import UserError

_FIX_HINT = "give `18100-18199`, or ports with commas"


def parse_ports(text: str) -> tuple[int, ...]:
    """Parse `18100-18199` or `18100,18105` into port numbers, in order, or raise `UserError`."""
    ports: list[int] = []
    for part in text.split(","):
        first, dash, last = part.strip().partition("-")
        try:
            low = int(first)
            high = int(last) if dash else low
        except ValueError:
            raise UserError(f"ports: {part.strip()!r} is not a port or a range; {_FIX_HINT}") from None
        if not 1 <= low <= high <= 65535:
            raise UserError(
                f"ports: {part.strip()!r} must be an increasing range within 1 to 65535; {_FIX_HINT}"
            )
        ports.extend(range(low, high + 1))
    if len(set(ports)) != len(ports):
        raise UserError(f"ports: {text!r} names a port twice; {_FIX_HINT}")
    return tuple(ports)
