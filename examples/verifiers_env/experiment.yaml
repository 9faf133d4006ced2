# A tiny model trains on a `verifiers` environment, on a CPU:
#   python3.12 -m venv .venv-agents && .venv-agents/bin/pip install -r requirements/agents.txt
#   .venv-agents/bin/python examples/verifiers_env/agent.py runs/find_color.jsonl
#   python -m executor.testing.tiny_model runs/models/agent --initializer-range 0.1 --words examples/agent/words.txt
#   python -m executor run examples/verifiers_env/experiment.yaml
name: verifiers_env
description: An unchanged verifiers environment with one tool.
base_config: ../../experiments/base/real_cpu.yaml
total_steps: 10
max_head_offpolicyness: 0
workload:
  kind: environment
  environment:
    kind: agent
    data_path: ../../runs/find_color.jsonl
    function: agent.py:run
    interpreter_path: ../../.venv-agents/bin/python
executor:
  model_path: ../../runs/models/agent
  sampling: {max_new_tokens: 2}
  trainer: {optimizer: {lr: 3.0e-3}}
