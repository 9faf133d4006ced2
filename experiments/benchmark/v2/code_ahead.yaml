# The job of code_split under the rule of AReaL, SkyRL and verl: one batch starts ahead, and a method chooses the age.
base_config: code_split.yaml
name: code_ahead
description: Programming; Qwen2.5-14B on 16 H100, split, one batch ahead and no age limit.
max_batches_ahead: 1
max_head_offpolicyness: null
