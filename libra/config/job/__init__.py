"""The job settings shared by simulator and executor: the trainer, the model and the GPU allocation."""
