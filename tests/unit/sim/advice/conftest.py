import pytest


@pytest.fixture
def small_search(monkeypatch):
    """Search the job's own framework on its own GPUs, within a small budget."""
    monkeypatch.setattr("sim.advice._advising._BUDGET_TURNS", 4000)
    monkeypatch.setattr("sim.advice._steps._STEADY_STEPS", 4)
    monkeypatch.setattr("sim.advice._advising._OTHER_SIZES", ())
    monkeypatch.setattr("sim.advice._preparing._add_executor", lambda *args, **keywords: None)
