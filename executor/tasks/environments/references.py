"""Parsing and validation of the reference answers of math tasks."""

import re
from typing import Final

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.environments.answers import choice_of, math_answer
from executor.tasks.tools.math_grader import MAX_ANSWER_CHARACTERS

_PLACEHOLDERS: Final = frozenset(("proof", "notfound", "n/a", "#n/a", "nan", "null", "[]"))
_BOX: Final = re.compile(r"\\(?:f?boxed|fbox)\s*\{")
_MARK: Final = re.compile(rf"{_BOX.pattern}|####|\banswer\s*(?:is\b|:)", re.IGNORECASE)
_UNBRACED_BOX: Final = re.compile(r"\\boxed +([^\s${}]+)")
_COMMAND: Final = re.compile(r"\\(?:text\w*|mathrm|mbox|operatorname|begin|end)\s*\{[^{}]*\}|\\[A-Za-z]+")
_FORMULA: Final = re.compile(r"\$+[^$]+\$+|\\\(.+?\\\)|\d+(?:[.,]\d+)*")
_REASONING: Final = re.compile(
    r"\b(?:we|is|are|so|thus|then|since|therefore|hence|because|gets?|gives?|ha(?:s|ve)|let|equals?)\b"
    r"|[.!?]\s+(?-i:[A-Z][a-z])|因为|所以",
    re.IGNORECASE,
)
_MAX_WORDS: Final = 20


def accepted_answers(row: Row, column: str) -> tuple[str, ...]:
    """Return the one or more answers that count as correct for a dataset row.

    Raises:
        BadRow: If the column has no usable reference answer.
    """
    # Fast path, as datasets may have millions of rows.
    if type(value := row.value(column)) is str and value.isdecimal():
        return (value,)
    value = row.nested(column)
    if isinstance(value, list) and len(value) > 1 and not all(isinstance(each, str) for each in value):
        raise BadRow(f"{column} is a list of {len(value)} numbers, which may be one answer or several")
    answers = [_final_answer(text.strip(), column) for text in row.texts(column)]
    choices = [choice for answer in answers if (choice := choice_of(answer)) and "(" in answer]
    return tuple(dict.fromkeys([*answers, *(part for choice in choices for part in choice if part)]))


def _final_answer(text: str, column: str) -> str:
    shown = f"{column} ({text[:40]!r})"
    answer = _UNBRACED_BOX.sub(r"\\boxed{\1}", text)
    if _MARK.search(answer):
        starts = [box.start() for box in _BOX.finditer(answer)]
        boxed = {math_answer(answer[a:b]) for a, b in zip(starts, [*starts[1:], None], strict=False)}
        if len(boxed - {None}) > 1:
            raise BadRow(f"{shown} has several different boxed answers")
        answer = math_answer(answer) or ""
    if not answer or answer.lower() in _PLACEHOLDERS:
        raise BadRow(f"{shown} is no answer")
    words = _COMMAND.sub(" ", answer)
    is_worked = _REASONING.search(words) and len(_FORMULA.findall(words)) > 1
    is_long = len(answer) > MAX_ANSWER_CHARACTERS or len(re.findall(r"[A-Za-z]{3,}", words)) > _MAX_WORDS
    if is_worked or is_long:
        raise BadRow(f"{shown} is a worked solution without \\boxed{{}} or #### to mark its answer")
    return answer
