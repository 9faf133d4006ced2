"""Fills the marked figures, tables and methods of a page from the studies' result files.

CONTRIBUTING.md shows the three kinds of mark.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from benchmarks.publishing.store import FOLDER, ROOT, Result, markdown
from libra.core.names import alternatives

VALUE: Final = re.compile(r"<!--=([\w.]+)-->(?:(?!<!--).)*<!--=-->")
BLOCK: Final = re.compile(r"<!-- (table|method) (\S+) -->")
END: Final = "<!-- end -->"
_FOLDERS: Final = ("", "docs/**/", "tests/", "benchmarks/**/", "experiments/**/", "sim/**/")
_LEADING_MARK: Final = re.compile(r"\s*([-*] |\d+\. )?<!--=")


class PageError(Exception):
    """A mark cannot be filled. The message begins with its page and line."""


def pages() -> list[Path]:
    """Return every page that may have marks."""
    return sorted(page for folder in _FOLDERS for page in ROOT.glob(f"{folder}*.md"))


def filled(text: str, page: str, results: Mapping[str, Result]) -> str:
    """Return a page's text with what the results say now. Raises PageError."""
    lines: list[str] = []
    is_code = False
    numbered = enumerate(text.split("\n"), 1)
    for number, line in numbered:
        is_code ^= line.startswith("```")
        try:
            if is_code:
                lines.append(line)
            elif mark := BLOCK.fullmatch(line):
                _skip_block(numbered)
                lines += [line, "", *_block(mark[1], mark[2], page, results), "", END]
            else:
                lines.append(_with_values(line, results))
        except PageError as error:
            raise PageError(f"{page}:{number}: {error}") from None
    return "\n".join(lines)


def _skip_block(numbered: Iterator[tuple[int, str]]) -> None:
    # Without this check, a missing end would delete the text up to the next block's.
    for _, line in numbered:
        if line == END:
            return
        if line.startswith("#") or BLOCK.fullmatch(line):
            break
    raise PageError(f"this block has no end; add the line {END}")


def _block(kind: str, key: str, page: str, results: Mapping[str, Result]) -> list[str]:
    if kind == "table":
        tables = {
            f"{name}.{own}": each for name, result in results.items() for own, each in result.tables.items()
        }
        return markdown(_found(key, tables))
    result = _found(key, results)
    sentences = [f"`{result.command}` gives these figures.", result.hardware]
    if result.differences:
        link = posixpath.relpath(f"{FOLDER.relative_to(ROOT)}/{key}.json", posixpath.dirname(page) or ".")
        sentences.append(f"[The result file]({link}) has each arm's settings.")
    return [" ".join(sentences)]


def _with_values(line: str, results: Mapping[str, Result]) -> str:
    if "<!--" not in line:
        return line
    if _LEADING_MARK.match(line):
        raise PageError("Markdown reads a line that begins with a mark as HTML; put a word before the mark")
    if broken := re.search(r"<!--=.*?-->|<!-- (table|method|end)\b.*?-->", VALUE.sub("", line)):
        raise PageError(f"{broken[0]} is not part of a whole mark; see CONTRIBUTING.md for their forms")
    values = {
        f"{name}.{own}": each for name, result in results.items() for own, each in result.values.items()
    }
    return VALUE.sub(lambda mark: f"<!--={mark[1]}-->{_found(mark[1], values)}<!--=-->", line)


def _found[ItemT](key: str, known: Mapping[str, ItemT]) -> ItemT:
    if key not in known:
        raise PageError(f"no study has the result {key}; {alternatives(key, known)}")
    return known[key]
