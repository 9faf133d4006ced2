"""Replays request traces from one real inference engine on a simulated engine.

`records` reads a trace, `client` submits its prompts, output lengths and client waits to a `sim.engine`
engine, and `scores` compares the results. No policy or controller is involved, so this tests only the engine
model and its costs. `sim.validation.validate` compares whole runs.
"""
