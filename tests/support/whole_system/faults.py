"""The faults that a job can meet.

Those of engines and of the run strike at a tick, which is a call of any mock or a rename in the run's folder.
"""

ENGINE_FAULTS = [
    "dies",  # Its process exits.
    "hangs",  # It answers nothing.
    "silent",  # It answers health checks and aborts, and generates nothing.
    "stalls",  # One of its streams stops after the first token.
    "refuses",  # It rejects every turn.
    "refuses_long",  # It rejects long contexts, and passes a short trial.
    "breaks",  # It ends each stream with an error after a few tokens.
    "hiccup",  # It rejects one turn.
    "slow",
    "load_fails",
    "load_is_slow",
    "load_hangs",
    "worker_fails",  # Its workers report an error in each direct transfer of weights.
    "launch_fails",  # The next engine that is launched exits at once.
]
HARMLESS = {"hiccup", "slow", "breaks", "load_is_slow"}
"""An engine with one of these faults must stay in service."""

RUN_FAULTS = [
    *["kill"] * 3,
    "stop",  # `executor stop`
    "interrupt",  # SIGINT
    "interrupt_twice",  # The second SIGINT stops the run without a checkpoint.
    "preemption",  # Slurm's notice, which ends the engines.
    "time_limit",  # Slurm's SIGUSR1
    "trainer_dies",
    "publish_fails",
    "gap_jumps",  # In one step, the trainer's log-probs are far from the engines'.
    "no_signal",  # In two steps, no group has anything to learn from.
    "data_changes",  # The run is killed, and the user first tries to resume it with other tasks.
    "outage",  # Sandboxes, tools, graders or all of them are down for up to 160 s.
    "gain_lost",  # The final model keeps only half of what was learned.
    *["report"] * 2,  # Someone reads the run's result while it runs.
]
"""A job with LoRA can also have `adapter_ignored`: one engine scores the first probe without the trial adapter."""
FORESEEN = {"stop", "interrupt", "time_limit", "preemption"}
"""The faults that end a command, and leave it time to save."""

EPISODE_FAULTS = [
    "reset_fails",
    "start_fails",
    "tool_fails",
    "tool_hangs",
    "grader_fails",
    "grader_hangs",
    "grader_is_flaky",  # Between 1 and 50 % of its calls fail, whatever the answer, and replays do too.
    "node_lost",
    "bad_prompt",  # One prompt in five fails on every engine.
    "long_prompt",  # One prompt in five is longer than the context.
]
EPISODE_FAULT_RATE = 0.07
