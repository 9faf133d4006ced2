"""Classification of a job's config keys as used, irrelevant to speed, not modelled or unknown."""

import difflib
import re
from collections.abc import Sequence
from typing import Final

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.frameworks.dialect import SAMPLES
from libra.frameworks.job import Framework, Job
from libra.frameworks.options import setting
from libra.frameworks.settings import ENTRY, Settings, split_outside
from libra.frameworks.unmodelled import Topic

_PARALLELISM: Final = re.compile(r"(?<=[-_.])e?[tpdec]p(?=[-_])")
OTHER_PURPOSE: Final = (
    r"(^|[._-])(val|eval|test|log|save|micro|reward|critic|(?<!rollout_)ref|judge|retriever)([._-]|$)"
)


def unknown_keys(read: Settings, framework: Framework) -> list[str]:
    """Return the config keys that Libra does not recognize.

    A disabled key is omitted unless it is on the command line, since a full config has hundreds.

    Args:
        read: Settings that have already been parsed into a job.
    """
    patterns = split_outside("|".join(framework.NOT_MODELLED.values()), "|")
    topics = (pattern.partition("=")[0] for pattern in patterns)
    known = re.compile("|".join((framework.DIALECT.harmless, *topics)))
    return [
        key
        for key, entry in read.entries.items()
        if key not in read.asked
        and key not in (ENTRY, *framework.DIALECT.config_keys)
        and not key.startswith("$")
        and not known.search(key)
        and (entry.words or read.is_on(key))
    ]


def suspects(read: Settings, framework: Framework) -> list[str]:
    """Return the enabled config keys that Libra does not recognize and that could affect training.

    Keys for evaluation, logging or auxiliary models such as the critic are omitted.
    """
    switched_on = filter(read.is_on, unknown_keys(read, framework))
    return [key for key in switched_on if not re.search(OTHER_PURPOSE, key)]


def is_foreign(read: Settings, framework: Framework) -> bool:
    """Return whether the job's entry point is a custom program instead of a script of the RL framework."""
    return ENTRY in read and not re.fullmatch(framework.DIALECT.own_programs, read.peek(ENTRY))


def require_sizes(read: Settings, framework: Framework, job: Job, unread: Sequence[str]) -> list[str]:
    """Check that Libra can safely assume defaults for any size, model or algorithm setting that the job omits.

    Args:
        unread: Messages about referenced files that were not found.

    Returns:
        Warnings that the job may be larger than its settings show.

    Raises:
        UserError: If an unknown key, a missing file or the training program could supply an omitted setting.
    """
    unknown = suspects(read, framework)
    unsafe_defaults: dict[str, str] = {}
    warnings: list[str] = []
    for key, hint in framework.DIALECT.sizes.items():
        suspect_key = next(
            (each for each in unknown if re.search(hint, each) and not _is_typo(each, key)), ""
        )
        # Group-relative algorithms need several samples per prompt, so a fork must be generating them another
        # way.
        compares = re.search("g[rs]po|rloo|dapo", job.algorithm) is not None
        is_lone = compares and hint == SAMPLES and job.n_samples == 1
        if (
            is_lone
            and not suspect_key
            and not any(_is_typo(each, key) for each in read.entries if each != key)
        ):
            warnings.append(
                f"{read.place(key)}: {job.algorithm} compares the samples of a prompt, and one is modelled; if the "
                f"program takes more, give --set {key.lstrip('-')}=VALUE"
            )
        if read.peek(key) and (not (is_lone and suspect_key) or read.place(key) == "--set"):
            if suspect_key := suspect_key if hint == SAMPLES else _same_named_key(read, unknown, key):
                warnings.append(
                    f"{read.place(suspect_key)}: {suspect_key} is not understood, and the job is modelled with "
                    f"{key}={read.peek(key)}; if it changes that, give the real value with --set"
                )
        elif suspect_key:
            unsafe_defaults[key] = f"{suspect_key} ({read.place(suspect_key)}) is not understood"
        elif unread and key in read.asked:
            unsafe_defaults[key] = unread[0]
        elif key in read and key in read.defaults and key != framework.MODEL_KEY:
            unsafe_defaults[key] = f"the program fills in the null at {read.place(key)}"
    if switches := [key for key in unknown if read.peek(key).lower() == "true" and read.words(key)]:
        text = (
            f"{read.place(switches[0])}: {switches[0]} switches on code that is not known; if that adds samples or "
            "passes, the job takes longer than shown"
        )
        warnings.append(Finding.warning(Topic.UNKNOWN_CODE.name, text))
    if unsafe_defaults:
        raise UserError(
            f"{read.source}: {' and '.join(dict.fromkeys(unsafe_defaults.values()))}, and could set what "
            "would otherwise be "
            "a default",
            fix=("give ", setting(unsafe_defaults)),
        )
    return warnings


def _same_named_key(read: Settings, unknown: Sequence[str], key: str) -> str:
    """Return an unrecognized argument that may override `key`, or "".

    For example, `b.batch_size` may override `a.batch_size` if their values differ. One-word names are too
    vague to match.
    """
    name = key.rpartition(".")[2]
    found = (each for each in unknown if each.endswith(f".{name}") and "_" in name and read.words(each))
    return next((each for each in found if read.peek(each) != read.peek(key)), "")


def misspellings(read: Settings) -> list[str]:
    """Return a warning for each unused config key that looks like a typo of a key left at its default.

    `read` must already have been parsed into a job.
    """
    unread = [key for key in read.entries if key not in read.asked]
    return [
        f"{read.place(key)}: {key} is not read, so {meant} is {default}; did you mean that key?"
        for meant, default in read.defaults.items()
        for key in unread
        if meant not in read and _is_typo(key, meant)
    ]


def _is_typo(key: str, meant: str) -> bool:
    """Return whether two keys differ by one letter or one transposition.

    Different kinds of parallelism, such as dp and ep, do not count.
    """
    if abs(len(key) - len(meant)) > 1 or _PARALLELISM.sub("", key) == _PARALLELISM.sub("", meant):
        return False
    blocks = difflib.SequenceMatcher(None, key, meant).get_matching_blocks()
    return max(len(key), len(meant)) - sum(block.size for block in blocks) <= 1
