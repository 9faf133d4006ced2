# `make train` without a GPU: SmolLM2-135M-Instruct is trained on questions like
# "The cup is red. The hat is blue. The car is green. What color is the hat?". Results: docs/studies/learning.md.
# Engine, trainer and steps are those of compare_cpu.yaml, whose prompts are about as long.
base_config: compare_cpu.yaml
name: lookup
workload:
  environment: {kind: lookup}
