"""Hooks for `make docs` that add to the site what lies outside docs/.

README.md becomes the home page. Each page keeps the relative links that work in a checkout. A Markdown file or
notebook that a link names becomes a page under `repository/`, and any other linked file is copied there.
"""

import json
import posixpath
import re
from pathlib import Path
from typing import Any, Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from benchmarks.publishing.store import read_results
from libra.system.command_line import EXPERIMENTAL
from tools.figures import PageError, filled

_ROOT: Final = Path(__file__).resolve().parents[1]
_OUTSIDE: Final = "repository/"
_HOME: Final = "index.md"
_LINK: Final = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
"""The path of a relative link, without its anchor."""
_CELL: Final = re.compile(r"<td[ >].*?</td>", re.DOTALL)
_CODE: Final = re.compile(r"(?<=<code>)[^<]+")
_LONGEST_UNBROKEN: Final = 18


def _site_path(path: str) -> str:
    """Return the place in the site of the file with this path in the repository."""
    if path == "README.md":
        return _HOME
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return _OUTSIDE + re.sub(r"\.ipynb$", ".md", path)


def _repository_path(place: str) -> str:
    """Return the path in the repository of the page at this place in the site."""
    if place == _HOME:
        return "README.md"
    return place.removeprefix(_OUTSIDE) if place.startswith(_OUTSIDE) else f"docs/{place}"


def _linked(path: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), link))


def _notebook_page(path: Path) -> str:
    """Return the cells and their stored outputs as Markdown."""
    parts: list[str] = []
    for cell in json.loads(path.read_text(encoding="utf-8"))["cells"]:
        text = "".join(cell["source"])
        parts.append(f"```python\n{text}\n```" if cell["cell_type"] == "code" else text)
        parts += map(_output, cell.get("outputs", ()))
    download = f'<a href="{path.name}" download>Download this notebook</a> to run it.'
    return "\n\n".join([parts[0], download, *parts[1:]])


def _output(output: dict[str, Any]) -> str:
    data = {kind: "".join(value) for kind, value in output.get("data", {}).items()}
    if "image/png" in data:
        return (
            f'<img alt="The plot of the cell above" src="data:image/png;base64,{data["image/png"].strip()}">'
        )
    if "text/html" in data:
        return f'<div class="output">{data["text/html"]}</div>'
    return f"```text\n{data.get('text/plain') or ''.join(output['text']).rstrip()}\n```"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the home page, and every file outside docs/ that a page links to, directly or through another."""
    files.append(File.generated(config, _HOME, abs_src_path=str(_ROOT / "README.md")))
    pending = [(_repository_path(page.src_uri), page.content_string) for page in files.documentation_pages()]
    while pending:
        source, text = pending.pop()
        for path in {_linked(source, link) for link in _LINK.findall(text)}:
            file, place = _ROOT / path, _site_path(path)
            if place in files.src_uris or not file.is_file():  # mkdocs reports what is missing
                continue
            if file.suffix == ".ipynb":
                files.append(File.generated(config, place, content=_notebook_page(file)))
                place = _OUTSIDE + path
            files.append(File.generated(config, place, abs_src_path=str(file)))
            if file.suffix == ".md":
                pending.append((path, file.read_text(encoding="utf-8")))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Fill in the studies' figures, mark an experimental page, and point relative links into the site."""
    place = page.file.src_uri
    if any(feature.link == place for feature in EXPERIMENTAL):
        page.meta["title"] = f"{page.title} (experimental)"
    source = _repository_path(place)
    try:
        markdown = filled(markdown, source, read_results())
    except PageError as error:
        raise PluginError(str(error)) from None
    folder = posixpath.dirname(place) or "."
    return _LINK.sub(lambda link: posixpath.relpath(_site_path(_linked(source, link[0])), folder), markdown)


def _with_breaks(code: re.Match[str]) -> str:
    """Return the code with enough places to wrap, each after a dot, a slash or an underscore."""
    runs = [""]
    for piece in re.split(r"(?<=[./_])", code[0]):
        if runs[-1] and len(runs[-1] + piece) > _LONGEST_UNBROKEN:
            runs.append("")
        runs[-1] += piece
    return "<wbr>".join(runs)


def on_page_content(html: str, **_: object) -> str:
    """Let long keys in tables wrap, since they would push the last columns out of sight."""
    return _CELL.sub(lambda cell: _CODE.sub(_with_breaks, cell[0]), html)
