"""Wrong rewards, each with a pattern for its error.

A reward's process imports the reward's module, which takes seconds for a test module.
"""

WRONG_REWARDS = [
    (
        lambda completions: [1.0, 2.0],
        r"returned \[1.0, 2.0\], not a list with a reward for each of its 1 completions",
    ),
    (lambda completions: [float("inf")], "returned inf, not a finite number"),
    (lambda completions: [None], "returned only None"),
    (lambda response: 1 / 0, rf"ZeroDivisionError: .*{__file__}"),
]
