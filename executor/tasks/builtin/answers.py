"""Extraction of the final answer from a model's response, and scoring against reference answers.

Only an explicitly marked answer counts. A number mentioned in passing does not, so the model gains nothing by
writing many.
"""

import re
import string
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from executor.tasks.environments.failures import graded
from executor.tasks.prompts.actions import ANSWER
from executor.tasks.prompts.written_calls import without_thoughts
from executor.tasks.tools.math_grader import MathGrader
from libra.core.ids import Ending

_LABEL = re.compile(
    r"(?P<hashes>#{4,})|(?<![^\W_])answer[*_]*(?:\s*(?P<verb>is\b[*_]*\s*[:\uff1a]?)|\s*[:=\uff1a])"
    r"|^[#*_ ]*(?:final )?answer[*_ ]*$",
    re.IGNORECASE | re.MULTILINE,
)
BOX = re.compile(r"\\(?:f?boxed|fbox)\s*\{")
_LABEL_IN_BOX = re.compile(
    r"\A(?:\\[a-z]+\s*\{)?\s*(?:the )?(?:final )?answer(?: is)?\s*[:=]?\s*(?:\}\s*:?)?", re.IGNORECASE
)
_DISPLAY = re.compile(r"\$\$(.*?)\$\$|\\\[(.*?)\\\]|```\w*\n(.*?)```", re.DOTALL)
_EMPHASIS = re.compile(r"(?<![\w)}])\*\*+|\*\*+(?![\w({-])|__+|`")
"""Matches Markdown emphasis and backticks, but not `**` as the power operator."""
_ITALICS = re.compile(r"\A([*_])([^*_]+)\1(?!\w)")
_REMARK = re.compile(r"\.\s+[A-Z]|,? (?:which|because|since)\b|\s\([A-Za-z]{2,} [A-Za-z ]+\)")
_PROSE = re.compile(r"(?!(?:pi|sqrt|sin|cos|tan|log|ln)\b)(?:[A-Za-z]{2,}(?![\w^(])|[aI] [a-z]{2})")
_NUMBERED_HEADING = re.compile(r"\d+[.):]\s+\W*[A-Za-z]")
_MAX_MARKS = 64
_STYLE = re.compile(r"\\(?:text(?:bf|it|rm)?|math(?:bf|rm)|mbox)\s*\{([^{}]*)\}")
_SPACING = re.compile(r"\\[ ,;:!]|\\q?quad|~")
_CHOICE = re.compile(
    r"(?:(?i:option|choice)\s+)?"
    r"(?:\(\s*(?P<enclosed>[A-J])\s*\)[.:]?|(?P<bare>[A-J])(?:[.:)\uff1a]|\Z|(?=\s+\([^A-Z])))(?P<text>.*)",
    re.DOTALL,
)
_OTHER_CHOICE = re.compile(
    r"(?<![\w)])\(\s*[A-J]\s*\)|(?:\A|[\s,;])[A-J][.:)]\s|\b(?:or|and)\s+[A-J]\b|\A[\s,;/&A-J]*[A-J]\W*\Z|\A\s*[*^_=/]"
)
_ARTICLES = re.compile(r"\b(?:a|an|the)\b")
_PUNCTUATION = str.maketrans("", "", string.punctuation)


def math_answer(text: str) -> str | None:
    r"""Extract a math response's final answer, or return None if none is marked or the last box is unclosed.

    The answer is in the last `\boxed{}`, or after the last `Answer:`, `answer is` or `####`, as in DAPO-Math,
    MATH and GSM8K. `<think>` blocks are ignored. A marker that is followed by prose, as in "this answer is
    correct" or a Markdown heading, is used only as a last resort.
    """
    visible = without_thoughts(text)
    box = max(BOX.finditer(visible), key=lambda match: match.start(), default=None)
    boxed = _in_braces(visible, box.end()) if box else None
    if box and boxed is None:
        return None
    start = visible.index(boxed, box.end()) + len(boxed) if box and boxed else 0
    words = None
    for label in reversed(list(_LABEL.finditer(visible, start))[-_MAX_MARKS:]):
        rest = visible[label.end() :]
        answer = _after_label(rest)
        is_heading = label["hashes"] and _NUMBERED_HEADING.match(rest.lstrip(" *"))
        is_prose = _PROSE.match(answer) and (label["hashes"] or label["verb"] or " " in answer)
        if answer and not is_heading and not is_prose:
            return answer
        words = words or answer
    return (words or None) if boxed is None else _without_label(boxed)


def has_whole_math_answer(text: str) -> bool:
    """Return whether the answer in a truncated math response is certain to be complete.

    For example, a response that ends in `Answer: 4` might have continued as `Answer: 42`.
    """
    return math_answer(text) == math_answer(f"{text}0")


def _after_label(rest: str) -> str:
    """Return the formula or line after an answer marker, without Markdown or a trailing remark."""
    rest = re.sub(r"\A[*_]*(?:\s+|\Z)", "", rest)
    if display := _DISPLAY.match(rest):
        return " ".join(display[display.lastindex or 0].split()).rstrip(".")
    line = _ITALICS.sub(r"\2", _EMPHASIS.sub("", rest.partition("\n")[0]).strip())
    line = _REMARK.split(line, maxsplit=1)[0] if " " in line else line
    return line.strip().strip("*").rstrip(".\u3002").strip()


def _without_label(boxed: str) -> str:
    label = _LABEL_IN_BOX.match(boxed)
    if label is None:
        return boxed
    rest = boxed[label.end() :]
    is_open = label[0].count("{") > label[0].count("}")
    return (rest.removesuffix("}") if is_open else rest).strip()


def choice_of(answer: str) -> tuple[str, str] | None:
    """Split a multiple-choice answer such as `(B) 12` into its letter and text.

    Return None unless the answer specifies exactly one choice.
    """
    plain = answer.strip().strip("$")
    for _ in range(2):
        plain = _STYLE.sub(r"\1", plain)
    found = _CHOICE.fullmatch(_SPACING.sub(" ", plain).strip())
    if found is None or _OTHER_CHOICE.search(found["text"]):
        return None
    return found["enclosed"] or found["bare"], found["text"].strip()


def math_score(grader: MathGrader, meant: str, also: Iterable[str] = ()) -> Callable[[str], Awaitable[float]]:
    """Return a reward function that gives a response 1 if its math answer is correct, and otherwise 0.

    Args:
        meant: The reference answer.
        also: Other accepted answers.
    """
    accepted = tuple(dict.fromkeys((meant, *also)))
    letters = {each for each in accepted if len(each) == 1} | {
        choice[0] for each in accepted if (choice := choice_of(each)) and not choice[1]
    }

    async def score(text: str) -> float:
        said = math_answer(text)
        if said and letters & set("ABCDEFGHIJ") and (choice := choice_of(said)):
            return float(choice[0] in letters)
        is_late = False
        for each in accepted:
            if verdict := await grader.is_equal(said, each):
                return 1.0
            is_late |= verdict is None
        return graded(0.0, Ending.GRADER_TIMEOUT) if is_late else 0.0

    return score


def tagged_answer(text: str) -> str | None:
    """Return the text in the last `<answer>...</answer>` pair outside `<think>` blocks, or None."""
    found = ANSWER.findall(without_thoughts(text))
    return found[-1].strip() if found else None


def exact_match(said: str, golden: Iterable[str]) -> float:
    """Return 1 if the answer `said` matches a golden answer, and otherwise 0.

    As in SQuAD, case, punctuation, articles and extra whitespace are ignored. A golden answer that consists
    only of those, such as "A", keeps its articles. An empty answer never matches.
    """
    for answer in golden:
        words = next((each for each in (normalized, _without_punctuation) if each(answer)), str.split)
        if words(said) and words(said) == words(answer):
            return 1.0
    return 0.0


def f1_score(said: str, golden: Iterable[str]) -> float:
    """Return the best word-level F1 score of the answer `said` against the golden answers, as in SQuAD."""
    scores = (exact_match(said, [each]) or _f1(normalized(said), normalized(each)) for each in golden)
    return max(scores, default=0.0)


def _without_punctuation(answer: str) -> list[str]:
    return answer.lower().translate(_PUNCTUATION).split()


def normalized(answer: str) -> list[str]:
    """Split an answer into lowercase words without punctuation or articles, as SQuAD's evaluation does."""
    return _ARTICLES.sub(" ", " ".join(_without_punctuation(answer))).split()


def _f1(said: list[str], golden: list[str]) -> float:
    common = sum((Counter(said) & Counter(golden)).values())
    return 2 * common / (len(said) + len(golden)) if common else 0.0


def _in_braces(text: str, start: int) -> str | None:
    """Return the text from `start`, just after an opening brace, to the matching brace, or None if unclosed."""
    depth = 1
    for match in re.finditer(r"\\.|[{}]", text[start:], re.DOTALL):
        depth += {"{": 1, "}": -1}.get(match[0], 0)
        if depth == 0:
            return text[start : start + match.start()].strip()
    return None
