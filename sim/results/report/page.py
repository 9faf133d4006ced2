"""Builds a self-contained HTML page, with inline CSS, embedded images and all text escaped.

The page fetches nothing when it is opened.
"""

import json
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Any, Final

from libra.system.secrets import without_secrets

STYLE: Final = """
:root { color-scheme: light dark; --fg: #1b1f24; --bg: #fff; --muted: #59636e; --line: #d8dee4; --soft: #f6f8fa;
  --good: #116329; --bad: #a40e26; --warn: #fff4ce; }
@media (prefers-color-scheme: dark) { :root { --fg: #e6edf3; --bg: #0d1117; --muted: #9198a1; --line: #3d444d;
  --soft: #151b23; --good: #57c46f; --bad: #ff7b72; --warn: #3b2f00; } }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--fg); background: var(--bg); max-width: 1120px;
  margin: 2rem auto; padding: 0 1rem; overflow-wrap: anywhere; }
h1 { font-size: 1.6rem; margin-bottom: .2rem; } h2 { font-size: 1.15rem; margin-top: 2.2rem; }
p.lead, figcaption, .note, caption { color: var(--muted); }
p.lead { margin: .1rem 0; } a { color: inherit; }
p.warning { background: var(--warn); padding: .5rem .8rem; border-radius: 6px; }
ul.verdicts { padding-left: 1.2rem; } ul.verdicts li { margin: .25rem 0; }
ul.verdicts small { display: block; color: var(--fg); font-weight: 400; font-size: 13.5px; }
.scroll { overflow-x: auto; } .scroll + .scroll { margin: 1rem 0 .5rem; }
table { border-collapse: collapse; font-size: 13.5px; font-variant-numeric: tabular-nums; }
th, td { padding: .25rem .55rem; text-align: right; border-bottom: 1px solid var(--line); white-space: nowrap; }
th.l, td.l { text-align: left; } 
thead th { border-bottom: 2px solid var(--line); vertical-align: bottom; white-space: normal;
  overflow-wrap: normal; }
td.wrap { white-space: normal; text-align: left; min-width: 20rem; }
.better { color: var(--good); font-weight: 600; } .worse, .failed { color: var(--bad); font-weight: 600; }
figure { margin: 1.2rem 0; } figure img { max-width: 100%; height: auto; background: #fff; border-radius: 6px;
  border: 1px solid var(--line); padding: 6px; box-sizing: border-box; }
figcaption { font-size: 13.5px; } .note { font-size: 13.5px; margin: .2rem 0; }
pre { background: var(--soft); padding: .8rem; overflow-x: auto; font-size: 12.5px; line-height: 1.4; }
summary { cursor: pointer; }
.panels { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(300px, 100%), 1fr)); gap: .5rem;
  margin: 1rem 0 .5rem; } .panels img { width: 100%; background: #fff; border-radius: 6px; }
@media (max-width: 600px) { body { margin: 1rem auto; padding: 0 .7rem; } h1 { font-size: 1.3rem; }
  th, td { padding-inline: .2rem; font-size: 12.5px; } td.wrap { min-width: 9rem; }
  td.l { white-space: normal; overflow-wrap: normal; } figure img { padding: 0; } }
"""


def page(title: str, parts: Iterable[str]) -> str:
    """Return a complete HTML document with the given title and body parts."""
    return "\n".join(
        [
            "<!doctype html>",
            '<html lang="en"><head><meta charset="utf-8">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{escape(title)}</title><style>{STYLE}</style></head><body>",
            f"<h1>{escape(title)}</h1>",
            *filter(None, parts),
            "</body></html>\n",
        ]
    )


def section(title: str, *parts: str) -> str:
    """Return an HTML heading followed by `parts`, or "" if all parts are empty."""
    inside = "\n".join(part for part in parts if part)
    return f"<h2>{escape(title)}</h2>\n{inside}" if inside else ""


def lead(text: str) -> str:
    """Return the HTML of a muted subtitle line."""
    return f'<p class="lead">{escape(text)}</p>' if text else ""


def warnings(lines: Iterable[str]) -> str:
    """Return each line as a highlighted HTML warning."""
    return "\n".join(f'<p class="warning"><b>Warning:</b> {escape(line)}.</p>' for line in lines)


def statements(texts: Mapping[str, str]) -> str:
    """Return an HTML paragraph per entry, starting with its key in bold."""
    return "\n".join(f"<p><b>{escape(name)}.</b> {_with_code(text)}</p>" for name, text in texts.items())


def _with_code(text: str) -> str:
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def links(paths: Iterable[str]) -> str:
    """Return HTML links to files stored next to the page."""
    return ", ".join(f'<a href="{escape(path)}">{escape(path)}</a>' for path in paths)


def notes(lines: Iterable[str]) -> str:
    """Return each line as an HTML paragraph in small type."""
    return "\n".join(f'<p class="note">{escape(without_secrets(line))}</p>' for line in lines)


def items(lines: Iterable[tuple[str, str]], details: Iterable[str]) -> str:
    """Return an HTML list of (text, CSS class) items, each with its detail in smaller type."""
    inside = "\n".join(
        f'<li class="{name}">{escape(text)}{detail and f"<small>{escape(detail)}</small>"}</li>'
        for (text, name), detail in zip(lines, details, strict=True)
    )
    return f'<ul class="verdicts">\n{inside}\n</ul>' if inside else ""


def scroll(table: str) -> str:
    """Wrap an HTML table so that it scrolls horizontally in narrow windows."""
    return f'<div class="scroll">{table}</div>'


def figure(png: bytes, caption: str, width: int, files: Iterable[str] = ()) -> str:
    """Return a captioned HTML figure that embeds a PNG or SVG, `width` CSS pixels wide, and links `files`."""
    saved = "".join(f' <a href="{escape(path)}">{path.rpartition(".")[2].upper()}</a>' for path in files)
    return f"<figure>{image(png, caption, width)}<figcaption>{escape(caption)}{saved}</figcaption></figure>\n"


def image(content: bytes, description: str, width: int) -> str:
    """Return an `<img>` tag that embeds a PNG or SVG."""
    kind = "png" if content.startswith(b"\x89PNG") else "svg+xml"
    data = b64encode(content).decode("ascii")
    return f'<img width="{width}" alt="{escape(description)}" src="data:image/{kind};base64,{data}">'


def details(summary: str, inside: str) -> str:
    """Wrap HTML in a collapsed `<details>` element."""
    return f"<details><summary>{escape(summary)}</summary>{inside}</details>"


def folded(summary: str, value: Any) -> str:
    """Return `value` as indented JSON in a collapsed `<details>` element."""
    text = json.dumps(value, indent=2, ensure_ascii=False, default=str)
    return details(summary, f"<pre>{escape(text)}</pre>")


def facts(rows: Mapping[str, Sequence[str] | str]) -> str:
    """Return a two-column HTML table of names and values, omitting empty values."""
    lines: list[str] = []
    for name, value in rows.items():
        text = value if isinstance(value, str) else ", ".join(value)
        if text:
            lines.append(f'<tr><td class="l">{escape(name)}</td><td class="wrap">{escape(text)}</td></tr>')
    return f"<table><tbody>{''.join(lines)}</tbody></table>"
