# Programs written, run and repaired on two CPU cores. The tiny random model writes the one character that its program
# lacks; the program runs in the sandbox, and its answers give the reward. For the real thing take a real model and the
# public data, and leave out all below `kind`: docs/reference/tasks.md.
name: real_code_agent
description: Programs tried on examples and judged by hidden cases; real engine, trainer and programs on a CPU.
base_config: ../base/real_cpu.yaml
workload:
  kind: environment
  environment:
    kind: code_agent
    made: characters
    num_tasks: 8
    max_turns: 3
    max_turn_tokens: 1
    allowed_characters: "0123456789"
    complete_starter: true
    chat: false
    case_time_limit_s: 5
    cases_time_limit_s: 20
    sandbox: {time_limit_s: 20, memory_limit_bytes: 268435456, output_limit_bytes: 256, max_concurrent: 4}
executor:
  trainer: {optimizer: {lr: 1.0e-3}}
