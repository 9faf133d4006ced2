"""The walk over a tree of config keys."""

from libra.config.reading.tree import dotted, leaves

TREE = {"b": {"c": 1, "empty": {}, 2: None}, "a": [{"tp": 4}]}


def test_by_default_every_dict_is_a_branch_and_a_list_is_a_leaf():
    assert list(leaves(TREE)) == [(("b", "c"), 1), (("b", 2), None), (("a",), [{"tp": 4}])]


def test_the_caller_chooses_the_branches_by_path_and_value():
    found = leaves(TREE, lambda path, value: path[1] == "a" and isinstance(value, dict | list), ("top",))
    assert {dotted(path): value for path, value in found} == {"top.b": TREE["b"], "top.a.0.tp": 4}
