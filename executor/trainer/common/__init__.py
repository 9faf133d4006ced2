"""The interface between the training loop and the Megatron and FSDP backends, and their shared code."""
