"""The Megatron-Core backend: Qwen2, Qwen3 and Llama under tensor, pipeline, context and expert parallelism."""
