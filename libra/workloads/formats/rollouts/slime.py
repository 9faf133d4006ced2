"""Readers for slime's token counts and its `.pt` dumps (`--save-debug-rollout-data`, `--dump-details`)."""

import pickle
import struct
import zipfile
from pathlib import Path
from typing import Any, Final

from libra.core.errors import UserError
from libra.system.tables.names import items_of, value_at
from libra.system.tables.streams import MAX_RECORD_BYTES, beyond_limit
from libra.workloads.formats.messages import BadMessage, Turn, decoded
from libra.workloads.formats.rollouts.record import Span, count_of, divided, spans_of_mask, turns_of_spans

KEYS: Final = ("tokens", "response_length", "loss_mask")
_NUMBERS: Final = {"f8": "<d", "f4": "<f", "f2": "<e", "i8": "<q", "i4": "<i", "b1": "<?"}


def counted_turns(record: Any, of_text: list[Turn]) -> list[Turn] | None:
    """Build a slime sample's turns from its token ids and loss mask, or return None if it has no ids.

    Masked tokens are read as tool results. Masked tokens that start the response are model output instead,
    because no tool can have replied yet: older weights generated them before a partial rollout was resumed.

    Args:
        of_text: The same turns, parsed from the sample's text.

    Raises:
        BadMessage: If the lengths are inconsistent.
    """
    tokens, length = items_of(decoded(value_at(record, "tokens"))), value_at(record, "response_length")
    if not tokens or length is None:
        return None
    if not str(length).strip().removesuffix(".0").isdecimal() or float(length) >= len(tokens):
        raise BadMessage(
            f"response_length is {length!s:.40}, but must be a count below its {len(tokens)} tokens"
        )
    length = count_of(length, "response_length")
    mask = items_of(decoded(value_at(record, "loss_mask")))
    if mask and len(mask) != length:
        raise BadMessage(f"loss_mask has {len(mask)} entries, but response_length is {length}")
    spans: list[Span] = spans_of_mask(mask) or [(False, length)]
    if not spans[0][0] and of_text:
        spans = _unmask_leading_span(spans, of_text)
    return turns_of_spans([(False, len(tokens) - length), *spans], of_text)


def _unmask_leading_span(spans: list[Span], of_text: list[Turn]) -> list[Span]:
    """Relabel the loss-masked tokens that start a response as model output and tool results.

    The mask cannot show whether tools replied within the first two token spans. Those tokens are therefore
    divided in proportion to `of_text`, the turns parsed from the text.
    """
    later = spans[2:]
    num_turns = max(1, len(of_text) - sum(is_generated for is_generated, _ in later))
    num_tokens = sum(size for _, size in spans[:2])
    return [*divided(num_tokens, of_text[:num_turns], ends_in_reply=len(spans) == 1), *later]


def is_torch_file(path: Path) -> bool:
    """Return whether the file is a zip archive with the suffix `.pt`, as `torch.save` writes by default."""
    return path.suffix == ".pt" and zipfile.is_zipfile(path)


def saved_samples(path: Path) -> list[Any]:
    """Load the samples of a slime `.pt` dump, each with its train step, without running pickled code.

    Raises:
        UserError: If the file is not such a dump.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            name = next(each for each in archive.namelist() if each.endswith("/data.pkl"))
            entry = archive.getinfo(name)
            if entry.file_size > max(entry.compress_size, MAX_RECORD_BYTES):  # torch.save does not compress.
                raise beyond_limit(str(path), f"unpacks to more than {MAX_RECORD_BYTES // 10**6} MB")
            with archive.open(name) as file:
                saved = _PlainUnpickler(file).load()
        return [{"step": saved.get("rollout_id"), **sample} for sample in saved["samples"]]
    except UserError:
        raise
    except Exception as error:  # A corrupt pickle can raise almost any exception.
        raise UserError(
            f"{path}: is a PyTorch .pt file, but no dump of slime's samples ({type(error).__name__})",
            fix="give the files of --save-debug-rollout-data, or save the rollouts as JSON Lines",
        ) from None


class _Placeholder(dict[Any, Any]):
    """An inert placeholder for any class or function that a pickle references, such as a tensor type."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.arguments = arguments

    def __setstate__(self, state: Any) -> None:
        pass

    def append(self, item: Any) -> None:
        pass


def _numpy_scalar(dtype: _Placeholder, data: bytes) -> Any:
    """Decode a pickled NumPy scalar, which is how rewards are often stored."""
    layout = _NUMBERS.get(dtype.arguments[0])
    return struct.unpack(layout, data)[0] if layout else None


def _bytes_of(text: str, encoding: str) -> bytes:
    return text.encode("latin1")


class _PlainUnpickler(pickle.Unpickler):
    """An unpickler that builds only built-in data types and inert placeholders, and imports nothing."""

    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("numpy") and name == "scalar":
            return _numpy_scalar
        return _bytes_of if (module, name) == ("_codecs", "encode") else _Placeholder

    def persistent_load(self, pid: Any) -> None:
        return None
