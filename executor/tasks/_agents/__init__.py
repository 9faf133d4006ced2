"""Outside agents: their processes, the APIs that they call, and the training sequences that their calls become.

    environment    the `agent` environment: tasks and settings
    runner         starts and stops the agents' processes, with `worker` and `nodes`
    endpoint       the HTTP server and its keys
    apis           Chat Completions, with `responses` and `messages` translated to it; `protocol` reads it
    session        one agent's queue of calls, with retries and refusals
    conversation   its calls as turns of an episode, with `history` and `replies`
    recorder       `libra record`, with `proxy` and `trace`

The controller's port, `executor.runtime.world._agents`, only turns a conversation into events.
"""
