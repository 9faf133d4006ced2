# A tiny model learns to call a tool and to use its result, through an ordinary OpenAI agent, on a CPU:
#   python -m executor.testing.tiny_model runs/models/agent --initializer-range 0.1 --words examples/agent/words.txt
#   python -m executor run examples/agent/experiment.yaml
name: agent
description: An agent on the openai client names the color that only its tool knows.
base_config: ../../experiments/base/real_cpu.yaml
total_steps: 40
batch_size: 64
max_head_offpolicyness: 0
workload:
  kind: environment
  environment:
    kind: agent
    data_path: data
    function: agent.py:run
executor:
  model_path: ../../runs/models/agent
  sampling: {max_new_tokens: 2}
  evaluation: {enabled: true, interval_steps: 20}
  trainer: {optimizer: {lr: 3.0e-3}}
