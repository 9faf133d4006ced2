"""Final answers in what a model wrote, and what they are worth as answers to a question."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from executor.tasks.builtin.answers import exact_match, f1_score, math_answer, tagged_answer


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("So it is 34.\nAnswer: 34", "34"),
        ("Answer: 33. No.\nAnswer: 34.", "34"),
        ("**Answer:** 34", "34"),
        ("**Answer**: $34$", "$34$"),
        ("ANSWER: 34\nThat is all.", "34"),
        ("Answer:\n\n34\n", "34"),
        ("The answer is 34.", "34"),
        ("The final answer is: 1,234.5", "1,234.5"),
        ("It adds up.\n#### 72", "72"),
        (r"Thus \boxed{34}.", "34"),
        (r"Thus \boxed{\frac{1}{2}} and done", r"\frac{1}{2}"),
        (r"\boxed{1} or rather \boxed{\{1, 2\}}", r"\{1, 2\}"),
        (r"Answer: $\boxed{34}$", "34"),
        (r"\boxed{3}, so the answer is 4", "4"),
        (r"<think>Answer: 3</think>Answer: 4", "4"),
        ("I think 3</think>Answer: 4", "4"),
        ("<think>Answer: 3", None),
        (r"\boxed{34", None),
        ("34", None),
        ("", None),
        ("Answer:", None),
        ("3 or 4 or 5 or 34", None),
        ("The unanswered: 34", None),
        ("Answer: " + "9" * 100_000, "9" * 100_000),
    ],
)
def test_an_answer_is_found_where_it_is_marked(text, answer):
    assert math_answer(text) == answer


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("<answer> Beijing </answer>", "Beijing"),
        ("<answer>Rome</answer> no, <answer>Paris</answer>", "Paris"),
        ("<answer>Paris", None),
        ("<think><answer>Rome</answer></think> Paris", None),
        ("Paris", None),
    ],
)
def test_tags_hold_an_answer(text, answer):
    assert tagged_answer(text) == answer


PARIS, OBAMA = ["Paris"], ["Barack Obama", "Barack Hussein Obama II"]


@pytest.mark.parametrize(
    ("said", "golden", "exact", "f1"),
    [
        ("Paris", PARIS, 1, 1),
        (" paris. ", PARIS, 1, 1),
        ("The Paris", PARIS, 1, 1),
        ("PARIS!", PARIS, 1, 1),
        ('"Paris"', PARIS, 1, 1),
        ("Paris, France", PARIS, 0, 2 / 3),
        ("It is in Paris", PARIS, 0, 2 / 5),
        ("Pariss", PARIS, 0, 0),
        ("London", PARIS, 0, 0),
        ("", PARIS, 0, 0),
        ("the", PARIS, 0, 0),
        ("...", PARIS, 0, 0),
        ("Barack Obama", OBAMA, 1, 1),
        ("barack hussein obama ii", OBAMA, 1, 1),
        ("Obama", OBAMA, 0, 2 / 3),
        ("Obama Barack", OBAMA, 0, 1),
        ("Michelle Obama", OBAMA, 0, 1 / 2),
        ("Barack Obama Barack Obama", OBAMA, 0, 2 / 3),
        ("7", ["7"], 1, 1),
        ("seven", ["7"], 0, 0),
        ("77", ["7"], 0, 0),
        ("1,000", ["1000"], 1, 1),
        ("3.5", ["35"], 1, 1),  # SQuAD's rule drops points
        ("U.S.", ["US"], 1, 1),
        ("a an the", ["the"], 0, 0),
        ("rock and roll", ["rock & roll"], 0, 4 / 5),
        ("Łódź", ["łódź"], 1, 1),
        ("Lodz", ["Łódź"], 0, 0),
        ("北京", ["北京"], 1, 1),
        ("Paris " * 20_000, PARIS, 0, 2 / 20_001),
        ("14 July 1789", ["July 14, 1789"], 0, 1),
        ("1789", ["July 14, 1789"], 0, 1 / 2),
        ("yes", ["yes"], 1, 1),
        ("yes, it is", ["yes"], 0, 1 / 2),
        ("no", ["yes"], 0, 0),
        # equivalent forms
        ("Beatles", ["The Beatles"], 1, 1),
        ("an apple", ["the apple"], 1, 1),
        ("New\tYork\nCity", ["New York City"], 1, 1),
        ("New\u00a0York", ["New York"], 1, 1),
        ("**Paris**", PARIS, 1, 1),
        ("OBrien", ["O'Brien"], 1, 1),
        ("O\u2019Brien", ["O'Brien"], 0, 0),  # the rule knows ASCII punctuation only
        ("Jean Paul Sartre", ["Jean-Paul Sartre"], 0, 2 / 5),
        ("NYC", ["New York City", "NYC"], 1, 1),
        ("New York", ["NYC", "New York City"], 0, 4 / 5),
        # units
        ("8,848 m", ["8848 m"], 1, 1),
        ("8848 metres", ["8848 m"], 0, 1 / 2),
        ("8848", ["8848 m"], 0, 2 / 3),
        ("8848m", ["8848 m"], 0, 0),
        ("$5 million", ["5 million"], 1, 1),
        ("5 billion", ["5 million"], 0, 1 / 2),
        ("71%", ["71 percent"], 0, 2 / 3),
        ("100 °C", ["100 °F"], 0, 1 / 2),
        # LaTeX is text like any other
        ("$42$", ["42"], 1, 1),
        (r"$\pi$", ["pi"], 1, 1),
        ("H_{2}O", ["H2O"], 1, 1),
        (r"\boxed{Paris}", PARIS, 0, 0),
        (r"\frac{1}{2}", ["1/2"], 0, 0),
        # wrong but near
        ("1788", ["1789"], 0, 0),
        ("Henry VII", ["Henry VIII"], 0, 1 / 2),
        ("George H. W. Bush", ["George W. Bush"], 0, 6 / 7),
        ("Austria", ["Australia"], 0, 0),
        ("not Paris", PARIS, 0, 2 / 3),
        ("Paris or London or Rome", PARIS, 0, 1 / 3),
        ("ory", ["theory"], 0, 0),
        # nothing but articles or punctuation
        ("A", ["A"], 1, 1),
        ("the the.", ["The The"], 1, 1),
        ("The", ["A"], 0, 0),
        ("", ["A"], 0, 0),
        ("!!!", ["!!!"], 1, 1),
        # empty and huge
        (" \n\t", PARIS, 0, 0),
        ("", [""], 0, 0),
        pytest.param("x" * 100_000, PARIS, 0, 0, id="one huge word"),
        pytest.param("Paris" + "!" * 100_000, PARIS, 1, 1, id="huge punctuation"),
    ],
)
def test_short_answers_are_worth_what_their_words_are(said, golden, exact, f1):
    assert exact_match(said, golden) == exact
    assert f1_score(said, golden) == pytest.approx(f1)


@given(st.text(), st.lists(st.text(), min_size=1, max_size=3))
def test_rewards_lie_between_0_and_1_and_an_exact_answer_has_all(said, golden):
    exact, f1 = exact_match(said, golden), f1_score(said, golden)
    assert 0 <= exact <= 1
    assert exact <= f1 <= 1
    math_answer(said)
    tagged_answer(said)
