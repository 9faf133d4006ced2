"""Arrays that are built from buffers equal those of Arrow's own conversion."""

import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from libra.system.tables.arrow import from_lists, from_numbers, from_texts


@given(st.lists(st.tuples(st.integers(0, 99), st.booleans())), st.sampled_from(["i4", "i8", "u8", "f8", "?"]))
def test_numbers(cells, dtype):
    values = np.array([value for value, _ in cells], dtype)[::-1]
    is_null = np.array([is_null for _, is_null in cells], bool)
    assert from_numbers(values).equals(pa.array(values))
    assert from_numbers(values, is_null).equals(pa.array(values, mask=is_null))


@given(st.lists(st.text()))
def test_texts(texts):
    assert from_texts(texts).equals(pa.array(texts, pa.string()))


@given(st.lists(st.none() | st.lists(st.integers(-9, 9))), st.sampled_from([pa.int64(), pa.float64()]))
def test_lists(lists, item):
    by_row = {row: lists[row] for row in reversed(range(len(lists))) if lists[row] is not None}
    assert from_lists(by_row, len(lists), pa.list_(item)).equals(pa.array(lists, pa.list_(item)))
