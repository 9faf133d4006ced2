"""Recognizes secrets by their names and values, and removes them from settings and text."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Any, Final, cast

_Path = tuple[str, ...]

REMOVED: Final = "<removed>"
_SHORTEST_WORD: Final = 4
_SMALL_FILE_BYTES: Final = 100_000
_of_jobs: frozenset[str] = frozenset()
"""The secrets of the jobs that this process has read."""

_SECRET_NAME: Final = re.compile(
    r"(secret|passw(or)?d|passphrase|credential|cookie|apikey|apitoken|accesstoken|authtoken"
    r"|(^|_)(pwd?|pass|auth|authorization|bearer|jwt|sig|signature|dsn|webhook(_url)?)"
    r"|(^|_)(api|access|secret|private|auth|bearer|hf|hub|refresh|licen[cs]e)_(key|token)(_id)?)s?(_value)?_?\d*$"
    r"|(^|_)api_key_(?!variable|var|env|file|path|name|header)"
)
_KEY_NAME: Final = re.compile(
    r"(^|_)(key|token)s?(_?\d*|_for_\w+)$"
    r"|(secret|password|credential)s?_(?!(\w+_)?(var|variable|env|file|path|dir|name|id)s?$)"
)
"""Names that a secret may have, but also a column or a special token."""
_ORDINARY_NAME: Final = re.compile(
    r"(^|_)(eos|bos|pad|unk|sep|cls|mask|stop|start|end|special|new|max|min|num|think|answer|prompt|question"
    r"|response|label|text|column|sort|group|cache|input|output|image|video|audio|fn|metric)_(key|token)s?$"
    r"|_tokens$"
)
_NUMERIC_SECRET_NAME: Final = re.compile(r"(secret|passw(or)?d|pwd|api_?key)$")
_DIGEST_NAME: Final = re.compile(r"(revision|commit|sha\d*|md5|hash|digest|checksum|(^|_)(id|ref|name))s?$")
_ORDINARY_VALUE: Final = re.compile(
    r"[A-Za-z][a-z]{0,11}([_. /][A-Za-z][a-z]{0,11})*|\d{0,7}|[<\[\s].*|.{,3}"
    r"|[a-z]{1,12}\d{0,2}([_.][a-z]{1,12}\d{0,2})+|[a-z]{2,12}([A-Z][a-z]{2,11})+",
    re.S,
)
"""Words, numbers, tags and identifiers such as `p90_length`, which are no secret under a name such as `key`."""

_WELL_KNOWN: Final = re.compile(
    r"(?<=://)(?!git@)[^/\s<>\"']+(?=@(?!sha256:))"
    r"|(?<![\w-])((sk|glpat|nvapi|xai|xox[abp])-(?=[a-z_-]*[A-Z\d])[\w-]{16,}|(hf|gh[opsu]|gsk)_[A-Za-z\d]{16,}"
    r"|(github_pat|wandb_v1)_\w{20,}|AKIA[A-Z\d]{16}|AIza[\w-]{35}|eyJ[\w-]{8,}\.eyJ[\w-]{4,}\.[\w-]+)"
)
"""Matches credentials in URLs, and the API keys of well-known services."""
_RANDOM_WORD: Final = re.compile(r"(?<!\S)(?=\S*\d)(?=\S*[A-Za-z])[A-Za-z\d+=]{32,}(?!\S)")
_RANDOM_QUERY: Final = re.compile(r"[?&][\w-]+=(?=[\w%=-]*\d)(?=[\w%=-]*[A-Z])([\w%=-]{24,})")
_ASSIGNMENT: Final = re.compile(
    r"""(?<![\w-])(?=(?:--(?P<flag>[\w-]+)(?:", *|\s+)(?!-)|(?P<name>[\w-]+)\\?["']?\s*[=:]\s*)"""
    r"""(?:"(?P<double>[^"]*)"|'(?P<single>[^']*)'|(?:Bearer |Basic |Token )?(?P<bare>[^\s"'&;,]+)))"""
)
"""Matches `--flag VALUE`, `NAME=VALUE` and `name: VALUE` in a command, a URL or JSON, also if nested."""
_LOGIN: Final = re.compile(r"""(?:\bBearer |(?<!\S)(?:-u|--user)[ =]["']?[^\s:]+:(?!\d+\b))([^\s"']+)""")
_FLAG: Final = re.compile(r"--[\w-]+")
SHORTEST_SECRET: Final = 8
"""The length from which a secret is sought wherever it may appear. Shorter strings are too common."""


def without_secrets[ValueT](
    value: ValueT, *, also: Iterable[str] = (), under: re.Pattern[str] | None = None
) -> ValueT:
    """Return a config or a text with each secret replaced by `REMOVED`. `value` itself is not changed.

    A config loses the secrets that `secrets_in` finds, and also repeats of the distinctive ones (`is_distinctive`). A
    text loses the distinctive secrets passed to `remember_secrets`. Both lose secret environment values and API keys
    in well-known formats.

    Args:
        also: Further strings to remove.
        under: Matches the dotted keys under which every string is removed.
    """
    is_text = isinstance(value, str)
    found = _of_jobs if is_text else secrets_in(value)
    everywhere = frozenset({*also, *filter(is_distinctive, found), *secrets_in_environment()})
    if is_text:
        return cast(ValueT, _WELL_KNOWN.sub(REMOVED, _without(str(value), everywhere)))
    if not (found or everywhere or under):
        return value

    def redacted(path: _Path, each: Any) -> Any:
        if isinstance(each, str) and under and under.search(".".join(path)):
            return REMOVED
        own = _secrets_at(path, each)
        if isinstance(each, str):
            return _without(each, everywhere.union(own))
        return REMOVED if own else each

    return _mapped(value, (), redacted)


def secrets_in(config: Any) -> set[str]:
    """Return the passwords, API keys and other secrets in a config, recognized by key name or by value format."""
    found: set[str] = set()
    _mapped(config, (), lambda path, each: found.update(_secrets_at(path, each)))
    return found


def remember_secrets(config: Any) -> None:
    """Note a job's secrets, so that they are found in any text or file that this process writes later."""
    global _of_jobs
    _of_jobs |= secrets_in(config)


def holds_secret(content: bytes) -> bool:
    """Return whether file content contains a secret from `remember_secrets` or from an environment variable.

    A small file, such as a config or a snapshot of code, is also searched for API keys in well-known formats.
    """
    known = _of_jobs | secrets_in_environment()
    # YAML, JSON and shells escape quotes and wrap lines, but leave a run of plain characters whole.
    pieces = {max(re.split(r"[^A-Za-z\d_.+/=-]", each), key=len) for each in known}
    if any(each.encode(errors="replace") in content for each in pieces if is_distinctive(each)):
        return True
    text = content.decode(errors="replace") if len(content) <= _SMALL_FILE_BYTES else ""
    # A short secret may also be an ordinary word, so it does not count in a file that has lost its secrets.
    short = frozenset(each for each in pieces if len(each) >= _SHORTEST_WORD and REMOVED not in text)
    return _without(text, short) != text or bool(_WELL_KNOWN.search(text))


def is_same_but_for_secrets(first: str, second: str) -> bool:
    """Return whether two texts are equal, treating the redaction marker `REMOVED` in either as a wildcard."""
    return any(
        re.fullmatch(".+".join(map(re.escape, one.split(REMOVED))), other, re.DOTALL)
        for one, other in ((first, second), (second, first))
    )


def _secrets_at(path: _Path, value: str | int) -> tuple[str, ...]:
    parent, name = ("", "", *path)[-2:]
    if isinstance(value, str):
        return _secrets_in_setting(parent, name, value)
    return (str(value),) if _is_secret_number(name, value) else ()


def _mapped(value: Any, path: _Path, change: Callable[[_Path, Any], Any]) -> Any:
    """Return a copy of a config with `change` applied to each string and integer.

    A list's items have the list's path.
    """
    if isinstance(value, dict):
        items = cast(dict[Any, Any], value).items()
        # YAML reads `{api_key:abc}`, which lacks a space, as a key without a value.
        return {
            change(path, key) if each is None and ":" in str(key) else key: _mapped(
                each, (*path, *str(key).split(".")), change
            )
            for key, each in items
        }
    if isinstance(value, (list, tuple)):
        words = list(cast(Iterable[Any], value))
        return [
            _mapped(each, (*path, before) if is_flag(before) else path, change)
            for before, each in zip(["", *words], words, strict=False)
        ]
    return change(path, value) if isinstance(value, (str, int)) else value


def _without(text: str, secrets: frozenset[str]) -> str:
    return _pattern(secrets).sub(REMOVED, text) if secrets else text


@lru_cache(maxsize=64)
def _pattern(secrets: frozenset[str]) -> re.Pattern[str]:
    """Compile a regex for `secrets` and `REMOVED`, longest first. A short secret matches only as a whole word."""
    longest_first = sorted(filter(None, {*secrets, REMOVED}), key=len, reverse=True)
    return re.compile(
        "|".join(
            re.escape(each) if len(each) >= SHORTEST_SECRET else rf"(?<![\w.]){re.escape(each)}(?![\w.])"
            for each in longest_first
        )
    )


@lru_cache(maxsize=4096)
def _secrets_in_setting(parent: str, name: str, value: str) -> tuple[str, ...]:
    """Return the secrets in a setting's value, which may be the whole value or parts such as command arguments.

    Args:
        parent: The name of the section that holds the setting.
    """
    in_headers = _words(parent).endswith("headers") and not re.match(r"content|accept|user.agent", name, re.I)
    is_whole = _is_secret("key" if in_headers else "", value) or _is_secret(name, value)
    if is_whole or (_SECRET_NAME.search(_words(parent)) and _is_literal(value)):
        return value, *_parts(name, value)
    return tuple(_parts(name, value))


def _is_secret_number(name: str, value: int) -> bool:
    """Return whether a setting is a password that YAML has read as a number."""
    return value >= 10_000 and bool(_NUMERIC_SECRET_NAME.search(_words(name)))


def is_flag(word: object) -> bool:
    """Return whether a list item is a long command-line flag such as `--api-key`, whose value is the next item."""
    return isinstance(word, str) and bool(_FLAG.fullmatch(word))


def secrets_in_environment() -> set[str]:
    """Return the distinctive values of environment variables whose names suggest secrets, except existing paths."""
    values = (os.environ[name] for name in os.environ if _is_secret_variable(name))  # noqa: TID251 - no setting
    # PWD has such a name too.
    return {value for value in values if is_distinctive(value) and not os.path.exists(value)}


@lru_cache(maxsize=1024)
def _is_secret_variable(name: str) -> bool:
    words = _words(name)
    is_key = _KEY_NAME.search(words) and not _ORDINARY_NAME.search(words)
    return words not in ("pwd", "oldpwd") and bool(is_key or _SECRET_NAME.search(words))


def is_distinctive(secret: str) -> bool:
    """Return whether a secret is unusual enough to search for in any text without matching ordinary words."""
    is_word = ((secret.isalpha() and secret.islower()) or secret.isdecimal()) and len(secret) <= 12
    return len(secret) >= SHORTEST_SECRET and not is_word


def _assigned_secrets(text: str) -> Iterator[str]:
    """Yield the secrets in a command, URL or JSON text that follow a telling name, as in `api_key=VALUE`."""
    yield from filter(_is_literal, _LOGIN.findall(text))
    for found in _ASSIGNMENT.finditer(text):
        value = found["double"] or found["single"] or found["bare"] or ""
        if _is_secret(found["flag"] or found["name"], value):
            yield value


def _parts(name: str, text: str) -> Iterator[str]:
    for found in _WELL_KNOWN.finditer(text):
        yield found[0]
        yield from found[0].split(":", 1)[1:]  # A program may print a URL's password alone.
    yield from _assigned_secrets(text)
    yield from _RANDOM_QUERY.findall(text)
    if not _DIGEST_NAME.search(_words(name)):
        for found in _RANDOM_WORD.finditer(text):
            before = text[: found.start()].split()[-1:]
            if not any(_DIGEST_NAME.search(_words(word)) for word in before):
                yield found[0]


def _is_secret(name: str, value: str) -> bool:
    if not (_is_secret_variable(name) or _words(name) == "pwd") or not _is_literal(value):
        return False
    return name.isupper() or bool(_SECRET_NAME.search(_words(name))) or not _ORDINARY_VALUE.fullmatch(value)


def _is_literal(value: str) -> bool:
    """Return whether a value could be a secret: it is not empty, a boolean, a flag or a variable reference."""
    return bool(value) and not re.fullmatch(
        r"\$[A-Z_][A-Z\d_]*|(\$[({]|`|--[a-z]).*|<removed>|[Nn]one|true|false", value
    )


@lru_cache(maxsize=4096)
def _words(name: str) -> str:
    """Convert `apiKey`, `--api-key` and `API_KEY` to `api_key`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])|\W+", "_", name).strip("_").lower()
