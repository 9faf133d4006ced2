"""Read the header of a safetensors file without torch."""

import json
from pathlib import Path
from typing import Final

from libra.core.errors import UserError

_MAX_HEADER_BYTES: Final = 100_000_000
"""The maximum header size that the safetensors format allows."""


def read_header(path: Path) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the dtype and shape of each tensor in a safetensors file.

    Raises UserError if the file is missing, malformed or truncated.
    """
    try:
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if length > _MAX_HEADER_BYTES:
                raise ValueError("no header; a Git LFS pointer?")
            table = json.loads(file.read(length))
        table.pop("__metadata__", None)
        whole = 8 + length + max((entry["data_offsets"][1] for entry in table.values()), default=0)
        tensors = {name: (entry["dtype"], tuple(entry["shape"])) for name, entry in table.items()}
    except FileNotFoundError:
        raise UserError(f"model {path.parent}: {path.name} is missing; use a complete model") from None
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{path}: is not a safetensors file ({error}); copy it again") from error
    if (size := path.stat().st_size) < whole:
        raise UserError(f"{path}: is truncated at {size:,} of {whole:,} bytes; copy or download it again")
    return tensors
