"""A standalone worker script that compares math answers with math-verify.

Each request has an answer, a reference and a limit in CPU seconds. A timer then kills the worker, even inside
C code, and its pool starts another. Grading runs outside the driver because a model may answer
`10^{10^{10}}`. The script is run by path and imports nothing from this project.
"""

import logging
import re
import resource
import runpy
import signal
from pathlib import Path
from typing import Any
from unicodedata import normalize

MEMORY_LIMIT_BYTES = 2 << 30
_SPACE_IN_NUMBER = re.compile(r"(?<=\d)(?:\\[,!;: ]|~| )(?=\d{3}(?!\d))")
_POWER_OF_TEN = re.compile(r"(?<![\w.])(\d+(?:\.\d+)?)[eE]([+-]?\d+)(?!\w)")
_PYTHON_POWER = re.compile(r"\*\*\s*(-?\d+(?:\.\d+)?|[a-z]\b|\([^()]*\))")
_WORDS = re.compile(r"[A-Za-z][A-Za-z' -]{2,}")
_UNIT = re.compile(r"(-?[\d.,/]*\d)\s+(?!(?:and|or|pi)\b)([A-Za-z]{2,}(?:[ /][A-Za-z]+)*)")
_TEXT_UNIT = re.compile(
    r"(?<=\d)(?:\\[,; ]|[~ ])*\\(?:text|mathrm|mbox|textbf)\s*\{\s*([A-Za-z /]{2,})\.?\}\Z"
)
_DELIMITED = re.compile(r"\A(?:\$([^$]+)\$|\\\((.+?)\\\))(?=[A-Za-z /]*\Z)")
_CURRENCY = re.compile(r"[£€¥₹]|\\\$|\A\$(?=[^$]*\Z)")
_OPERATORS = {
    "hundred": r"\cdot 100", "thousand": r"\cdot 10^{3}", "million": r"\cdot 10^{6}", "billion": r"\cdot 10^{9}",
    "trillion": r"\cdot 10^{12}", "squared": "^2", "cubed": "^3", "factorial": "!",
    "halves": "/2", "thirds": "/3", "fourths": "/4", "fifths": "/5", "tenths": "/10",
    "hundredths": "/100", "percent": r"\%",
}  # fmt: skip
"""The LaTeX for words that change the value of the preceding number, and so are not units."""
_NO_UNIT = re.compile(
    r"\b(?:plus|minus|or (?:more|less|fewer)|the power|divided by"
    r"|(?:times|over|root) (?:[b-z]|pi|two|three|four|five|six|seven|eight|nine|ten))\b"
)
_UNEVALUATED = re.compile(r"\\(?:sum|prod|i+nt|lim)(?![a-zA-Z])")
_SUPERSCRIPTS = re.compile("[\u2070\u00b9\u00b2\u00b3\u2074-\u2079\u207b]+")
_FRACTION = re.compile("[\u00bc-\u00be\u2150-\u215e]")
_ROOT = re.compile(r"\u221a\s*(?:\(([^()]*)\)|([\d.]+|[a-z]))")
_SYMBOLS = {
    **dict.fromkeys(map(ord, "\u2212\u2013\u2010\u2011"), "-"),
    **dict.fromkeys(map(ord, "\u00a0\u2009\u202f"), " "),
    **dict.fromkeys(map(ord, "\u00d7\u00b7\u22c5"), r"\cdot "),
    **{code: chr(code - 0xFEE0) for code in range(0xFF01, 0xFF5F)},  # Full-width ASCII.
    0xF7: "/", 0x2044: "/", 0xB0: r"^\circ ", 0x3C0: r"\pi ", 0x221E: r"\infty ",
}  # fmt: skip


def is_equal(said: str, meant: str) -> bool:
    """Return whether the model's answer `said` is mathematically equal to the reference `meant`.

    Answers may be numbers, expressions, equations, sets, intervals, tuples, matrices or words. By
    math-verify's rules, decimals must agree to six places, a percentage may omit its %, and units are
    ignored. Numbers other than percentages must also be relatively close. An unevaluated sum, product,
    integral or limit is wrong, unless the reference has one too.
    """
    from math_verify import LatexExtractionConfig, parse, verify  # pyright: ignore[reportMissingImports]

    if _UNEVALUATED.search(said) and not _UNEVALUATED.search(meant):
        return False
    kinds = [LatexExtractionConfig()]
    texts = [as_latex(text) for text in (meant, said)]
    gold, found = (parse(f"${text}$", kinds, parsing_timeout=None) for text in texts)  # type: ignore[arg-type]
    if not (gold and found and verify(gold, found, timeout_seconds=None)):
        return False
    both = " ".join(texts)
    return "%" in both or _is_relatively_close(gold[0], found[0], 1e-3 if "." in both else 1e-30)


def _is_relatively_close(gold: Any, found: Any, tolerance: float) -> bool:
    """Return whether two parsed answers agree within the relative `tolerance`, or are not numeric.

    math-verify's own tolerance is absolute, so it treats all tiny numbers as equal.
    """
    gold, found = (getattr(each, "rhs", each) for each in (gold, found))
    if all(getattr(each, "is_number", False) for each in (gold, found)):
        a, b = gold.evalf(50), found.evalf(50)
        if not (a.is_finite and b.is_finite and a.is_comparable and b.is_comparable):
            return True
        return bool(abs(a - b) <= tolerance * max(abs(a), abs(b)))
    if type(gold) is type(found) and type(gold).__name__ in ("Tuple", "Interval"):
        return all(_is_relatively_close(a, b, tolerance) for a, b in zip(gold.args, found.args, strict=False))
    return True


def as_latex(answer: str) -> str:
    """Normalize an answer to LaTeX that math-verify 0.9.0 parses correctly.

    Otherwise `12 345` is read as a sum, and `east` as a product of letters, which equals `seat`.
    """
    answer = _DELIMITED.sub(lambda match: match[1] or match[2], _in_ascii(answer).strip())
    answer = _CURRENCY.sub("", answer).strip()
    if _WORDS.fullmatch(answer):
        return rf"\text{{{answer}}}"
    answer = _PYTHON_POWER.sub(r"^{\1}", _SPACE_IN_NUMBER.sub("", answer))
    if unit := _UNIT.fullmatch(_TEXT_UNIT.sub(r" \1", answer).strip()):
        return _with_words(unit[1], unit[2].lower())
    return _POWER_OF_TEN.sub(r"\1\\cdot 10^{\2}", answer)


def _with_words(number: str, words: str) -> str:
    if _NO_UNIT.search(words):
        return rf"\text{{{number} {words}}}"
    for word in words.split():
        if word not in _OPERATORS:
            break
        number = number.replace(",", "")
        number = (number if word == "percent" else f"({number})") + _OPERATORS[word]
    return number


def _in_ascii(answer: str) -> str:
    """Convert Unicode math symbols, superscripts, fractions and roots to LaTeX."""
    answer = _SUPERSCRIPTS.sub(lambda match: f"^{{{normalize('NFKC', match[0])}}}", answer)
    answer = _FRACTION.sub(
        lambda match: r"\frac{{{}}}{{{}}}".format(*normalize("NFKC", match[0]).split("\u2044")), answer
    )
    answer = _ROOT.sub(lambda match: rf"\sqrt{{{match[1] or match[2]}}}", answer)
    return answer.translate(_SYMBOLS)


def _start(greeting: object) -> None:
    logging.disable()  # Silence math-verify's warning that its timeout is disabled.
    is_equal("1", "1")  # Warm up the lazy imports.
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))


def _grade(request: tuple[str, str, float]) -> bool:
    said, meant, time_limit_s = request
    # Limit CPU time, so that machine load cannot change a reward.
    signal.setitimer(signal.ITIMER_PROF, time_limit_s)
    try:
        return is_equal(said, meant)
    except Exception:  # Any failure to parse the text counts as a wrong answer.
        return False
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "workers/frames.py"))["serve"](_start, _grade)
