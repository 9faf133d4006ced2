"""Replays request traces from one real inference engine on a simulated engine.

`records` reads a trace. `fitting` submits its prompts, output lengths and client waits to a `sim.engine`
engine, and compares the results. No policy or controller is involved, so this tests only the engine
model and its costs. `sim.validation.validate` compares whole runs.
"""
