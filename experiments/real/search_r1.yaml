# Search-R1 on two CPU cores: made-up questions and the corpus that answers them, searched by SQLite; a tiny random model
# that writes digits only, so whatever it says before its last turn is searched for. For the real thing take a real
# model, the public questions and either a corpus (`corpus_path`) or a server (`backend: searxng`, `searxng.url`), and
# leave out all of `dialogue` but max_turns. See docs/reference/tasks.md.
name: real_search_r1
description: Questions answered by searching, three turns; real engine, trainer and index on a CPU.
base_config: ../base/real_cpu.yaml
workload:
  kind: environment
  environment:
    kind: search_r1
    num_tasks: 16
    num_hits: 1
    dialogue:
      max_turns: 3
      max_turn_tokens: 1
      chat: false
      instructions: false
      loose_calls: true
      turn_start: "<answer>"
      allowed_characters: "0123456789"
