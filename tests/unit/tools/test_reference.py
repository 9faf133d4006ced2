"""The reference pages are what the configuration classes and the table of variables say now, and explain all."""

import re

import pytest

from tools.config_tables import descriptions, without_repeats
from tools.key_lists import resume_keys
from tools.references import DOCS, MARKER, PAGES, STATUS, TABLES, page


@pytest.mark.parametrize("name", [name for name in PAGES | TABLES if name != STATUS])
def test_the_reference_is_current(name):
    assert page(name) == (DOCS / name).read_text(), "run: python -m tools.references"


def test_the_table_of_feature_pairs_is_current():
    text = page(STATUS)
    assert text == (DOCS / STATUS).read_text(), "run: python -m tools.references"
    assert "| Mini-batches | `trainer.mini_batches: 2` | streaming |" in text


@pytest.mark.parametrize("name", PAGES)
def test_every_field_is_explained(name):
    rows = [line for line in page(name).splitlines() if line.startswith("| `")]
    assert len(rows) > (35 if name == "reference/fleet.md" else 80)
    unexplained = {row.split("`")[1] for row in rows if row.endswith("|  |")}
    assert unexplained == set(), "describe each in a docstring below its field"


def test_the_keys_in_the_manuals_tables_exist():
    keys = re.findall(r"^\| `(\w+)`", (DOCS / "reference/cluster_manual.md").read_text(), re.MULTILINE)
    reference = page("reference/configuration.md")
    assert len(keys) > 15
    assert [key for key in keys if not re.search(f"`{key}[`:]", reference)] == []


@pytest.mark.parametrize(
    "name", ["reference/executor.md", "reference/configuration.md", "reference/fleet.md"]
)
def test_no_description_is_a_fragment_or_a_pointer(name):
    rows = [line for line in page(name).partition(MARKER)[2].splitlines() if line.startswith("| `")]
    meanings = {row.removesuffix(" |").rpartition(" | ")[2] for row in rows} - {""}
    whole = re.compile(r"(?!(Of|See|As|For|Which|Likewise|The same)\b)[A-Z`]\S* .*\.")
    assert [each for each in meanings if not whole.fullmatch(each)] == []


class Base:
    alpha: int = 0
    """Inherited. beta: not a field here."""


class Derived(Base):
    """Not a field's description."""

    beta: int = 0
    gamma: int = 0
    """On two
    lines."""


def test_a_field_is_described_by_the_docstring_below_it():
    assert descriptions(Derived) == {"alpha": "Inherited. beta: not a field here.", "gamma": "On two lines."}


def test_a_repeated_section_becomes_a_link_to_the_first():
    text = without_repeats("## `x.y`\n\n| a | 1 |\n\n## same\n\n| a | 1 |\n\n## other\n\n| a | 2 |\n")
    first, same, other = (each.partition("\n")[2].strip() for each in text.split("## ")[1:])
    assert (first, other) == ("| a | 1 |", "| a | 2 |")
    assert same.startswith("See [`x.y`](#xy),")


def test_rows_that_an_earlier_section_has_become_a_link():
    two_rows = "| `a` | 1 |\n| `b` | 2 |\n"
    three_rows = f"{two_rows}| `c` | 3 |\n"
    text = without_repeats(f"## x\n\n{three_rows}\n## y\n\n{three_rows}| `d` | 4 |\n\n## z\n\n{two_rows}")
    _, linked, kept = (each.partition("\n")[2].strip() for each in text.split("## ")[1:])
    assert linked == "| `d` | 4 |\n\nIt also has `a`, `b`, `c`, as in [x](#x)."
    assert kept == two_rows.strip()


def test_the_keys_of_a_resume_are_listed_by_their_result():
    silent, _, warned = "\n".join(resume_keys()).partition("give a warning")
    assert (
        "| `heterogeneous_rollout` | `enabled`, `gpu_memory_utilization`, `instances`, `scheduling` |"
        in silent
    )
    assert "`limit_reward`" not in silent
    assert "`limit_reward`" in warned
    assert "`cost.sync`" not in silent + warned
