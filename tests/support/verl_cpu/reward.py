"""The reward of the test jobs, which verl loads by its path."""


def compute_score(solution_str, **_):
    return solution_str.count("1") / (1 + solution_str.count(" "))
