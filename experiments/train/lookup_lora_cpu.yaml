# The task of `make train` with a LoRA adapter, on transformers and FSDP2. Results: docs/studies/learning.md.
base_config: lookup_cpu.yaml
name: lookup_lora
trainer:
  lora: {rank: 4, alpha: 32}
executor:
  trainer:
    optimizer: {lr: 2.0e-4}
