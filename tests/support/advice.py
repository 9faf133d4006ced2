"""Shrinks the search of `advise`, so that a test of something else does not pay for it."""


def shrink_search(monkeypatch, budget_turns=None, *, other_sizes=(), steady_steps=None, with_executor=True):
    """Search only the job's own number of GPUs, and `other_sizes` times as many. None keeps a default."""
    monkeypatch.setattr("sim.advice._advising._OTHER_SIZES", other_sizes)
    if budget_turns is not None:
        monkeypatch.setattr("sim.advice._advising._BUDGET_TURNS", budget_turns)
    if steady_steps is not None:
        monkeypatch.setattr("sim.advice._steps._STEADY_STEPS", steady_steps)
    if not with_executor:
        monkeypatch.setattr("sim.advice._preparing._add_executor", lambda *args, **keywords: None)
