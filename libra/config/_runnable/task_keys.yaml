# Written by `python -m tools.references` from the config classes in executor/tasks. Do not edit.
agent: {data_path: str, skip_bad_rows: bool, function: str, function_kwargs: dict, interpreter_path: str,
  command: str, cwd_path: str, timeout_s: float, max_calls: int > 0, max_body_bytes: int, anthropic_variables: bool,
  all_nodes: bool, rewards: list, reward_timeout_s: float}
arithmetic:
  num_tasks: int
  num_operands: int
  max_operand: int
  operators: str
  max_turns: int > 0
  max_turn_tokens: int >= 0
  allowed_characters: str
  answer_share: float
  slow_call_share: float
  slow_call_s: float
  task_seed: int
  chat: bool
  sandbox: {time_limit_s: float, cpu_limit_s: int, memory_limit_bytes: int, output_limit_bytes: int,
    flood_limit_bytes: int, max_processes: int, max_concurrent: int >= 0, network: bool, folders: list,
    allow_unconfined: bool}
cipher: {num_keys: int, answer_length: int > 0, key_repeats: int, elsewhere_credit: float, code_seed: int,
  chat: bool}
code_agent:
  data_path: str
  skip_bad_rows: bool
  made: [functions, characters]
  num_tasks: int
  task_seed: int
  max_turns: int > 0
  complete_starter: bool
  partial_credit: bool
  case_time_limit_s: float
  cases_time_limit_s: float
  max_turn_tokens: int >= 0
  allowed_characters: str
  chat: bool
  sandbox: {time_limit_s: float, cpu_limit_s: int, memory_limit_bytes: int, output_limit_bytes: int,
    flood_limit_bytes: int, max_processes: int, max_concurrent: int >= 0, network: bool, folders: list,
    allow_unconfined: bool}
  python_packages: bool
compare:
  question: str
  system_prompt: str
  min_number: int
  max_number: int
  num_tasks: int
  num_test_tasks: int
  split: [train, test]
  task_seed: int
  max_turn_tokens: int > 0
dapo_math:
  data_path: str
  skip_bad_rows: bool
  num_tasks: int
  task_seed: int
  max_prompt_characters: int
  tool: [none, python, checker]
  python_packages: bool
  dialogue: {max_turns: int > 0, max_turn_tokens: int >= 0, chat: bool, instructions: bool,
    turn_start: str, loose_calls: bool, allowed_characters: str, system_prompt: str}
  grader: {time_limit_s: int, max_programs: int > 0}
  sandbox: {time_limit_s: float, cpu_limit_s: int, memory_limit_bytes: int, output_limit_bytes: int,
    flood_limit_bytes: int, max_processes: int, max_concurrent: int >= 0, network: bool, folders: list,
    allow_unconfined: bool}
  columns: {prompt: str, answer: str, system: str, tools: str | None}
dataset:
  data_path: str
  skip_bad_rows: bool
  columns: {prompt: str, answer: str, system: str, tools: str | None}
  reward_function: str
  reward_kwargs: dict
  reward_timeout_s: float
  reward_concurrency: int > 0
  reward_on_error: float | None
  system_prompt: str
  chat: bool | None
  rewards: list
gsm8k:
  data_path: str
  skip_bad_rows: bool
  num_tasks: int
  task_seed: int
  dialogue: {max_turns: int > 0, max_turn_tokens: int >= 0, chat: bool, instructions: bool,
    turn_start: str, loose_calls: bool, allowed_characters: str, system_prompt: str}
  grader: {time_limit_s: int, max_programs: int > 0}
  columns: {prompt: str, answer: str, system: str, tools: str | None}
lookup:
  num_facts: int
  system_prompt: str
  num_tasks: int
  num_test_tasks: int
  split: [train, test]
  task_seed: int
  max_turn_tokens: int > 0
r2e_gym:
  data_path: str
  skip_bad_rows: bool
  made: [programs, digits]
  num_tasks: int
  task_seed: int
  backend: [local, apptainer, docker]
  container: {start: list, call: list, end: list, probe: list, fetch: list, variables: list,
    folders: list}
  max_turns: int > 0
  max_prompt_tokens: int >= 0
  stop_reward: float
  partial_credit: bool
  tool_time_limit_s: float
  tests_time_limit_s: float
  bare_command: str
  max_turn_tokens: int >= 0
  allowed_characters: str
  chat: bool
  sandbox: {time_limit_s: float, cpu_limit_s: int, memory_limit_bytes: int, output_limit_bytes: int,
    flood_limit_bytes: int, max_processes: int, max_concurrent: int >= 0, network: bool, folders: list,
    allow_unconfined: bool}
  images_path: str
  skip_unsolvable: bool | None
  all_nodes: bool
  slots_per_node: int >= 0
  tools: [libra, r2e_gym]
  system_prompt: str
  user_prompt: str
  describe_tools: bool
search_r1:
  data_path: str
  skip_bad_rows: bool
  num_tasks: int
  task_seed: int
  reward: [exact_match, f1]
  backend: [fts5, searxng]
  corpus_path: str
  num_hits: int
  max_hit_characters: int
  search_limit_s: float
  searxng: {url: str, time_limit_s: float, num_tries: int, retry_wait_s: float, max_requests_per_s: float
      >= 0, engines: str, outage_limit_s: float}
  dialogue: {max_turns: int > 0, max_turn_tokens: int >= 0, chat: bool, instructions: bool,
    turn_start: str, loose_calls: bool, allowed_characters: str, system_prompt: str}
  columns: {prompt: str, answer: str, system: str, tools: str | None}
