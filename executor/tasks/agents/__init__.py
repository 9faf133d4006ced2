"""External agents: their processes, the APIs that they call, and the resulting training sequences.

    environment    Defines the `agent` environment and its tasks.
    runner         Starts and stops agent processes, using `worker`.
    endpoint       Serves HTTP and issues API keys.
    protocols      Translates the Responses and Messages APIs to Chat Completions, and parses that.
    session        Queues one agent's calls, and handles retries and rejections.
    conversation   Converts calls to episode turns, using `history`.
    recorder       Implements `libra record`, using `trace`.

`executor.backend.agents` only converts a conversation to controller events.
"""
