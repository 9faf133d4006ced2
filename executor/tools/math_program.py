"""Whether two mathematical answers are equal, by math-verify: for each JSON line with `said` and `meant` 1 or 0.

Guarantees that no answer keeps the program for more CPU seconds than its argument says: a timer ends it, also in
the midst of a computation in C, and `executor.tools.line_programs` starts another. That is why it is not in the
driver: `10^{10^{10}}` is an answer too. It is run by its path and uses nothing of this project.
"""

import json
import logging
import re
import resource
import signal
import sys

MEMORY_LIMIT_BYTES = 2 << 30
_SPACE_IN_NUMBER = re.compile(r"(?<=\d)(?:\\[,!;: ]|~| )(?=\d{3}(?!\d))")
_POWER_OF_TEN = re.compile(r"(?<![\w.])(\d+(?:\.\d+)?)[eE]([+-]?\d+)(?!\w)")
_WORDS = re.compile(r"[A-Za-z][A-Za-z' -]{2,}")
_UNIT = re.compile(r"(-?[\d.,/]*\d)\s+(?!(?:and|or|pi)\b)[A-Za-z]{2,}(?:[ /][A-Za-z]+)*")
_CURRENCY = re.compile("[£€¥₹]")


def is_equal(said: str, meant: str) -> bool:
    """Whether the two are the same number, expression, equation, set, interval, tuple, matrix or word.

    Numbers are equal that agree to six decimal places, a percentage also if its % is missing; units count for
    nothing (the rules of math-verify).
    """
    from math_verify import LatexExtractionConfig, parse, verify  # pyright: ignore[reportMissingImports]

    kinds = [LatexExtractionConfig()]
    gold, found = (parse(f"${as_latex(text)}$", kinds, parsing_timeout=None) for text in (meant, said))  # type: ignore[arg-type]
    return bool(gold and found and verify(gold, found, timeout_seconds=None))


def as_latex(answer: str) -> str:
    """An answer as math-verify 0.9.0 reads it right: otherwise `12 345` is a sum, and `east` the product of its
    letters, hence `seat`."""
    answer = _CURRENCY.sub("", answer).strip()
    if _WORDS.fullmatch(answer):
        return rf"\text{{{answer}}}"
    if unit := _UNIT.fullmatch(answer):
        return unit[1]
    return _POWER_OF_TEN.sub(r"\1\\cdot 10^{\2}", _SPACE_IN_NUMBER.sub("", answer))


def main(time_limit_s: int) -> None:
    """Answer lines until there are no more."""
    logging.disable()  # it warns of the time limit that it does not have
    is_equal("1", "1")  # loads everything
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    for line in sys.stdin:
        question = json.loads(line)
        signal.setitimer(signal.ITIMER_PROF, time_limit_s)  # CPU time: load must not change a reward
        try:
            equal = is_equal(question["said"], question["meant"])
        except Exception:  # whatever parsing such a text brings about: it is no answer
            equal = False
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.write(f"{equal:d}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(int(sys.argv[1]))
