# Repositories repaired on two CPU cores: commands run in the sandbox, and hidden tests that really run give the reward.
# The tiny random model cannot write commands, so each turn is a digit that `bare_command` puts into the repository's one
# setting: some repairs succeed, and there is something to learn. For the real thing take a real model and the public
# data, and leave out all below `kind`: docs/reference/tasks.md.
name: real_r2e_gym
description: Repository repair with hidden tests; real engine, trainer, commands and tests on a CPU.
base_config: ../base/real_cpu.yaml
workload:
  kind: environment
  environment:
    kind: r2e_gym
    made: digits
    num_tasks: 8
    max_turns: 2
    max_turn_tokens: 1
    allowed_characters: "0123456789"
    bare_command: "sed -i 's/= .*/= '{text}/ settings.py && cat settings.py"
    chat: false
    tests_time_limit_s: 30
    sandbox: {time_limit_s: 20, memory_limit_bytes: 1073741824, output_limit_bytes: 256, max_concurrent: 4}
executor:
  trainer: {optimizer: {lr: 1.0e-3}}
