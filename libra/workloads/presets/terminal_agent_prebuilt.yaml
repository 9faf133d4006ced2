# Data: as terminal_agent, whose recorded starts include building each task's image. Only the start times differ.
base: terminal_agent
description: The coding agent of terminal_agent, in sandboxes whose images are prebuilt.
start_latency_s:
  quantiles: {0.1: 2.6, 0.25: 2.7, 0.5: 2.8, 0.75: 3.1, 0.9: 4.3, 0.95: 6.7, 0.99: 17}
  min: 2.5
  max: 29
  source: >-
    fit on the 400 trials of 20250911_chaterm_claude-4-sonnet in the same leaderboard, which ran the same tasks with
    prebuilt images (no_rebuild): from trial_started_at to agent_started_at in results.json
