"""Opens a data file, detects its format and compression from its first bytes, and limits its records' sizes."""

import gzip
import json
import re
import tarfile
import zlib
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, Literal, TextIO, cast

from libra.core.errors import MissingFile, UserError
from libra.system.text import decoded_text, text_stream

Container = Literal["delimited", "json", "jsonl", "parquet"]

CONTAINERS: Final = "CSV, TSV, JSON, JSON Lines or Parquet"
SUFFIXES: Final = (".jsonl", ".parquet", ".ndjson", ".json", ".csv", ".tsv")
"""The suffixes that identify data files in a folder. Each may be followed by `.gz`."""
_OTHER_SUFFIXES: Final = (
    *(".xlsx", ".xls", ".ods", ".arrow", ".feather", ".orc", ".avro", ".pkl", ".pickle", ".pq", ".jsonlines"),
    *(".zst", ".zstd", ".xz", ".bz2", ".lz4", ".zip", ".7z", ".tar", ".tgz"),
)
"""The suffixes of other tables and archives, which a folder's reader must read or refuse."""

SAMPLE_BYTES: Final = 1 << 18
_TAR_MAGIC: Final = (b"ustar\x0000", b"ustar  \x00")
_TAR_MAGIC_OFFSET: Final = 257
_MAX_NAMES_SHOWN: Final = 10
_JSON_START: Final = re.compile(r'\s*(\{\s*["}]|\[\s*[\[{\]])')
_UNSUPPORTED: Final = {
    b"PK\x03\x04": "a zip archive, such as an Excel workbook or a PyTorch .pt file",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
    b"\xfd7zXZ": "compressed with xz",
    **{b"BZh%d1AY" % level: "compressed with bzip2" for level in range(1, 10)},
    b"\x04\x22\x4d\x18": "compressed with lz4",
    b"7z\xbc\xaf": "a 7-Zip archive",
    b"Obj\x01": "an Avro file",
    b"\x80\x02": "a pickle",
    b"\x80\x04": "a pickle",
    b"\x80\x05": "a pickle",
    b"ARROW1": "an Arrow file",
    b"\xff\xff\xff\xff": "an Arrow stream",
}

MAX_RECORD_BYTES: Final = 100_000_000
"""The limit on a line of JSON Lines, and on an item of a JSON array or else the whole document."""
MAX_ROW_BYTES: Final = 32_000_000
"""The limit on a row of a CSV or Parquet file, and so on a cell. Python's CSV parser needs four times as much."""
MAX_VALUES: Final = 5_000_000
"""The limit on the commas or other separators in a record, each of which may become a Python object."""
MAX_ROW_LINES: Final = 500_000
MAX_COLUMNS: Final = 10_000
MAX_DEPTH: Final = 100
TOO_DEEP: Final = f"is nested more than {MAX_DEPTH} levels deep"
PIECE_CHARACTERS: Final = 1 << 20


class BadRecord(UserError):
    """Raised if a single record is unreadable or has a non-finite number. Other records may be valid."""


@dataclass(frozen=True)
class Unreadable:
    """A placeholder for a record that could not be parsed, with a `reason` such as "is not JSON".

    `reason` must continue a sentence whose subject is the record.
    """

    reason: str
    fix: str = "correct or remove it"


@dataclass(frozen=True)
class Stream:
    """A data file with its detected format and compression.

    Attributes:
        sample: The start of the file's text.
        is_whole: Whether `sample` is all of it.
        member: The entry to read if the file is a tar archive.
    """

    path: Path
    container: Container
    gzipped: bool
    sample: str
    is_whole: bool
    member: tarfile.TarInfo | None = None

    @contextmanager
    def text(self) -> Generator[TextIO]:
        """Open the file as text, keeping line endings, and keeping invalid bytes as surrogate escapes."""
        with (
            _content(self.path, self.gzipped, self.member) as file,
            text_stream(file, "surrogateescape", newline="") as text,
        ):
            yield text


def data_suffix(path: Path) -> str:
    """Return the file's lowercase suffix, ignoring a trailing `.gz`."""
    return Path(path.name.lower().removesuffix(".gz")).suffix


def is_table(path: Path) -> bool:
    """Return whether a path is a non-hidden file with the suffix of a table format, even an unsupported one."""
    is_hidden = path.name.startswith((".", "~$"))
    return not is_hidden and data_suffix(path) in (*SUFFIXES, *_OTHER_SUFFIXES) and not path.is_dir()


@contextmanager
def binary(path: Path, gzipped: bool) -> Generator[IO[bytes]]:
    """Open a possibly gzipped file for binary reading, converting read errors to `UserError`."""
    try:
        with gzip.open(path) if gzipped else path.open("rb") as file:
            yield cast(IO[bytes], file)
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise UserError(f"{path}: the gzip file is damaged ({error}); copy or download it again") from None
    except UnicodeError as error:
        raise UserError(f"{path}: cannot be decoded ({error}); save the file as UTF-8") from None
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror}); check its permissions") from None


@contextmanager
def _archive(path: Path, gzipped: bool) -> Generator[tarfile.TarFile]:
    try:
        with binary(path, gzipped) as file, tarfile.open(fileobj=file, mode="r:") as archive:
            yield archive
    except tarfile.TarError as error:
        raise UserError(f"{path}: the tar archive is damaged ({error}); copy or download it again") from None


@contextmanager
def _content(path: Path, gzipped: bool, member: tarfile.TarInfo | None) -> Generator[IO[bytes]]:
    """Open a file or a tar member for binary reading, without extracting anything to disk."""
    if member is None:
        with binary(path, gzipped) as file:
            yield file
    else:
        with _archive(path, gzipped) as archive:
            yield cast(IO[bytes], archive.extractfile(member))


def _only_member(path: Path, gzipped: bool) -> tarfile.TarInfo:
    """Return the only file in a tar archive, ignoring macOS `._` files, or raise `UserError`."""
    with _archive(path, gzipped) as archive:
        files = [each for each in archive if each.isfile() and not Path(each.name).name.startswith("._")]
    if not files:
        raise UserError(f"{path}: is a tar archive without a file; copy or download it again")
    if len(files) > 1:
        names = ", ".join(repr(each.name) for each in files[:_MAX_NAMES_SHOWN]) + ", ..." * (
            len(files) > _MAX_NAMES_SHOWN
        )
        raise UserError(
            f"{path}: is a tar archive of {len(files):,} files ({names}); unpack it, and name one"
        )
    return files[0]


def open_stream(path: Path) -> Stream:
    """Detect a data file's format from its first bytes, falling back to its suffix.

    Raises:
        UserError: If the file is missing, unreadable or unsupported.
    """
    if path.is_dir():
        raise UserError(f"{path}: is a directory; name the file inside it")
    if not path.exists():
        raise MissingFile("no such file; check the path", place=path)
    with binary(path, gzipped=False) as file:
        gzipped = file.read(2) == b"\x1f\x8b"
    with binary(path, gzipped) as file:
        head = file.read(SAMPLE_BYTES)
    member = _only_member(path, gzipped) if head.startswith(_TAR_MAGIC, _TAR_MAGIC_OFFSET) else None
    if member is not None:
        with _content(path, gzipped, member) as file:
            head = file.read(SAMPLE_BYTES)
    for magic, what in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise UserError(f"{path}: is {what}; save it as {CONTAINERS}, plain or gzipped")
    if head.startswith(b"version https://git-lfs"):
        raise UserError(f"{path}: is a Git LFS pointer, not the data; run `git lfs pull` in its repository")
    sample = decoded_text(head, "replace")
    if member is not None and not _JSON_START.match(sample):
        raise UserError(
            f"{path}: is a tar archive of {member.name!r}, which is not JSON; unpack it, and name that"
        )
    return Stream(
        path, _container(head, sample, data_suffix(path)), gzipped, sample, len(head) < SAMPLE_BYTES, member
    )


def _container(head: bytes, sample: str, suffix: str) -> Container:
    if head.startswith(b"PAR1\x15"):
        return "parquet"
    if _JSON_START.match(sample):
        return "jsonl" if _has_a_value_per_line(sample) else "json"
    by_suffix: dict[str, Container] = {
        ".parquet": "parquet",
        ".jsonl": "jsonl",
        ".ndjson": "jsonl",
        ".json": "json",
    }
    return by_suffix.get(suffix, "delimited")


def _has_a_value_per_line(sample: str) -> bool:
    first, *rest = re.split(r"[\r\n](?:\s*[\r\n])?", sample.strip(), maxsplit=2)
    if first.startswith("{"):
        return not rest or rest[0].startswith("{") or _is_json(first)
    return bool(rest) and _is_json(first)


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def not_utf8(text: str) -> str:
    """Describe the first invalid UTF-8 byte in a line from `Stream.text`, or return "" if it is valid."""
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError as error:
            before = len(text[: error.start].encode())
            return f"byte {before + 1} of the line is 0x{ord(text[error.start]) & 0xFF:02x}"
    return ""


def beyond_limit(place: str, problem: str) -> UserError:
    """Return the error for a record in a data file that exceeds a size limit."""
    return UserError(f"{problem}, which is the limit", place=place, fix="shorten, split or remove it")


class Size:
    """A running count of the bytes and values in one record of a data file, for enforcing size limits."""

    def __init__(self, max_bytes: int = MAX_RECORD_BYTES, separator: str = ",") -> None:
        self._max_bytes, self._separator = max_bytes, separator
        self._bytes = self._values = 0

    def add(self, piece: str) -> None:
        """Count the next piece of the record."""
        self._bytes += len(piece) if piece.isascii() else len(piece.encode(errors="replace"))
        self._values += piece.count(self._separator)

    @property
    def excess(self) -> str:
        """A phrase for the size limit that the record exceeds, such as "has more than N MB", or ""."""
        if self._bytes > self._max_bytes:
            return f"has more than {self._max_bytes // 10**6} MB"
        return f"has more than {MAX_VALUES:,} values" if self._values > MAX_VALUES else ""


def bounded_lines(
    file: TextIO, path: Path, max_bytes: int = MAX_RECORD_BYTES, separator: str = ","
) -> Generator[str]:
    """Yield a file's lines, and raise `UserError` as soon as a line has too many bytes or values."""
    number = 0
    while line := file.readline(PIECE_CHARACTERS):
        number += 1
        if len(line) == PIECE_CHARACTERS:
            pieces, size = list[str](), Size(max_bytes, separator)
            while line:
                pieces.append(line)
                size.add(line)
                if size.excess:
                    raise beyond_limit(f"{path}, line {number}", size.excess)
                line = "" if line.endswith(("\n", "\r")) else file.readline(PIECE_CHARACTERS)
            line = "".join(pieces)
            pieces.clear()
        yield line


def check_depth(value: Any) -> None:
    """Raise `RecursionError`, like the JSON parser at its own limit, if a value nests deeper than `MAX_DEPTH`."""
    level: list[Any] = [[value]]
    for _ in range(MAX_DEPTH + 1):
        parts = (each.values() if hasattr(each, "values") else each for each in level)
        if not (level := [item for part in parts for item in part if type(item) in (dict, list)]):
            return
    raise RecursionError(TOO_DEEP)


def bounded_json(text: str) -> Any:
    """Parse JSON like `json.loads`, but raise `RecursionError` if it nests deeper than `MAX_DEPTH`."""
    value = json.loads(text)
    if text.count("[") + text.count("{") > MAX_DEPTH:
        check_depth(value)
    return value
