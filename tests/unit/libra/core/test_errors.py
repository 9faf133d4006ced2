"""A `UserError` keeps its parts, and each front end words only those."""

import pickle

import pytest

from libra.core.errors import ANOTHER_OUT, FRESH, UserError, all_of, option, without_place, worded_for_python

OWN = "run grader.py --out results --fresh | also seed: is odd"


class Refused(UserError):
    def __init__(self, message, code=0):
        super().__init__(message)
        self.code = code


def in_python(error):
    with pytest.raises(UserError) as caught, worded_for_python():
        raise error
    assert caught.value is error
    return str(error)


def full():
    return UserError(OWN, place="runs/--out", key="a.b", fix=(ANOTHER_OUT, ", or ", FRESH))


def test_a_plain_error_is_as_any_exception():
    assert (str(UserError(OWN)), UserError(OWN).args, UserError(OWN, 2).args) == (OWN, (OWN,), (OWN, 2))
    assert in_python(UserError(OWN)) == OWN
    copy = pickle.loads(pickle.dumps(Refused(OWN, 3)))
    assert (type(copy), copy.args, copy.code, copy.key, copy.place) == (Refused, (OWN,), 3, "", "")


def test_each_front_end_words_options_and_nothing_else():
    error = full()
    command = f"runs/--out: a.b: {OWN}; give another --out, or --fresh"
    assert error.args == (command,)
    assert in_python(error) == f"runs/--out: a.b: {OWN}; give another out=, or fresh=True"
    assert error.worded() == command


def test_an_option_can_be_the_place():
    error = UserError("must be at least 1", place=option("max_jobs", 0))
    assert (str(error), in_python(error)) == (
        "--max-jobs 0: must be at least 1",
        "max_jobs=0: must be at least 1",
    )


@pytest.mark.parametrize(
    "again",
    [
        lambda error: UserError(error, place="pipeline one", key="outer"),
        lambda error: pickle.loads(pickle.dumps(error)),
        lambda error: all_of([error, UserError("is missing", key="c")]),
    ],
)
def test_a_wider_place_a_pickle_and_a_list_keep_the_data(again):
    error = again(full())
    assert (error.place, error.key, error.fix) == ("runs/--out", "a.b", full().fix)
    assert f"runs/--out: a.b: {OWN}; give another out=, or fresh=True" in in_python(error)


def test_several_errors_are_one_line():
    error = UserError(all_of([UserError("is 0", key="a"), full()]), place="job.yaml")
    assert [each.key for each in (error, *error.also)] == ["a", "a.b"]
    assert str(without_place(error, "runs/--out")) == (
        f"job.yaml: a: is 0 | also a.b: {OWN}; give another --out, or --fresh"
    )
