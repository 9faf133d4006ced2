import pytest

from tests.support.advice import shrink_search


@pytest.fixture
def small_search(monkeypatch):
    """Search the job's own framework on its own GPUs, within a small budget."""
    shrink_search(monkeypatch, 4000, is_rough=True, with_executor=False)
