"""The columns in which each built-in task looks for its prompts, in order, unless the job names one."""

from typing import Final

DATASET: Final = ("prompt", "messages", "question", "problem")
DAPO_MATH: Final = ("prompt", "problem", "messages")
QUESTIONS: Final = ("question", "prompt", "messages")
"""The columns of `gsm8k` and `search_r1`."""
CODE_AGENT: Final = ("question_content", "question")
R2E_GYM: Final = ("problem_statement",)
