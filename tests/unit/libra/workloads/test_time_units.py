"""An assumed time unit is stated, and refused where the column's name or its values contradict it."""

import pytest

from libra.core.errors import UserError
from libra.workloads.check import check_trace

OWN, MOONCAKE = "{},prompt_tokens,output_tokens", "{},input_length,output_length,hash_ids"


@pytest.fixture
def check(tmp_path):
    def checked(header, name, first, gap, **options):
        rest = ',100,10,"[1]"' if header is MOONCAKE else ",100,10"
        (tmp_path / "t.csv").write_text(
            "\n".join([header.format(name), *(f"{first + gap * n}{rest}" for n in range(21))])
        )
        columns = {} if name in ("t", "arrival_s") or header is MOONCAKE else {"t": name}
        return check_trace(tmp_path / "t.csv", columns=columns, **options)

    return checked


@pytest.mark.parametrize(
    ("name", "unit"),
    [
        ("arrival_ms", "ms"),
        ("Time (ms)", "ms"),
        ("startMillis", "ms"),
        ("ts_us", "us"),
        ("timeUnixNano", "ns"),
    ],
)
def test_a_unit_in_the_columns_name_must_be_set(check, name, unit):
    with pytest.raises(UserError, match=f"its name says otherwise; set workload.time_unit to {unit}$"):
        check(OWN, name, 0, 500)
    found = check(OWN, name, 0, 500, time_unit=unit)
    assert found.figures["arrival_span_s"] == pytest.approx({"ms": 10, "us": 1e-2, "ns": 1e-5}[unit])
    assert found.problems == ()
    assert (
        "as workload.time_unit says, and not its name" in check(OWN, name, 0, 500, time_unit="s").problems[0]
    )


@pytest.mark.parametrize(
    ("header", "name", "first", "gap", "message"),
    [
        (MOONCAKE, "timestamp", 1_760_000_000, 2.5, "is a Unix time in seconds, .*time_unit to s$"),
        (MOONCAKE, "timestamp", 1_760_000_000 * 10**6, 10**6, "too late .* set workload.time_unit"),
        (OWN, "t", 0, 10**8, "21 rows span 23,148 days; set workload.time_unit"),
        (OWN, "t", 0, 10**5, "21 rows span 23 days; set workload.time_unit"),
    ],
)
def test_values_that_contradict_the_assumed_unit_are_refused(check, header, name, first, gap, message):
    with pytest.raises(UserError, match=message):
        check(header, name, first, gap)


@pytest.mark.parametrize(
    ("header", "name", "first", "unit", "span_s"),
    [
        (OWN, "t", 0, "seconds", 40),
        (OWN, "items", 1_760_000_000, "seconds", 40),
        (MOONCAKE, "timestamp", 1_760_000_000_000, "milliseconds", 0.04),
    ],
)
def test_an_assumed_unit_is_stated_with_the_span_that_follows(check, header, name, first, unit, span_s):
    note = check(header, name, first, 2).problems[0]
    assert note.startswith(
        f"column {name} is read as {unit} (an assumption that workload.time_unit overrides)"
    )
    assert float(note.split()[-2]) == pytest.approx(span_s, rel=1e-4)


def test_a_duration_is_read_in_the_unit_of_its_columns_name(tmp_path):
    (tmp_path / "t.csv").write_text(
        "trajectory_id,turn,prompt_tokens,output_tokens,tool_ms\na,0,9,9,1500\na,1,20,9,\n"
    )
    found = check_trace(tmp_path / "t.csv", columns={"tool_latency_s": "tool_ms"})
    assert found.figures["tool_latency_s"]["max"] == 1.5
    assert "column tool_ms is read as milliseconds, as its name says" in found.problems
