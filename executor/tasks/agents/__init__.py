"""External agents: their processes, the APIs that they call, and the resulting training sequences.

    environment    Defines the `agent` environment's tasks and settings.
    runner         Starts and stops agent processes, using `worker`.
    endpoint       Serves HTTP and issues API keys.
    apis           Translates `responses` and `messages` to Chat Completions, which `protocol` parses.
    session        Queues one agent's calls, and handles retries and rejections.
    conversation   Converts calls to episode turns, using `history`.
    recorder       Implements `libra record`, using `trace`.

`executor.backend.agents` only converts a conversation to controller events.
"""
