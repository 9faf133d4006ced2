"""The commands of `libra executor`, grouped by task, and the page of its `--help`."""

from typing import Final

from libra.system.command_line import Command, command_list

_GROUPS: Final = {
    "Prepare": (
        Command(
            "check", "validate a job and show what would start, without training", "job.yaml --plan-only"
        ),
        Command("preview", "show the first prompts, and the rewards of their correct answers", "job.yaml"),
        Command("selftest", "test this machine or a cluster with a tiny model", "job.yaml --submit"),
        Command("images", "build and verify the container images of an r2e_gym job", "job.yaml"),
    ),
    "Train": (
        Command(
            "run",
            "train on this machine, or resume from the newest checkpoint",
            "train/lookup_cpu --out runs/train",
            "--set --out --fresh",
        ),
        Command(
            "submit",
            "queue the job on Slurm; --dry-run only prints the batch script",
            "job.yaml --dry-run",
            "--dry-run --set --out --fresh",
        ),
    ),
    "Follow a run": (
        Command("status", "show a run's state, progress, GPU-hours and first error", "runs/train"),
        Command("stop", "stop a run after the current train step, with a checkpoint", "runs/train --wait"),
        Command("export", "write a checkpoint as a Hugging Face model folder", "runs/train --out model"),
    ),
}
COMMANDS: Final = {command.name: command for group in _GROUPS.values() for command in group}
PROG: Final = "libra executor"


def help_page() -> str:
    """Return the page of `--help`."""
    lines = [
        "Train on vLLM with Megatron-Core or FSDP2, under the same policies that the simulator runs.",
        "",
        f"example: {PROG} run {COMMANDS['run'].example}",
        f"usage:   {PROG} COMMAND [options]",
        "",
        command_list(_GROUPS, show_all=True),
        "",
        f"`{PROG} COMMAND --help` explains a command. `python -m executor` is the same program.",
    ]
    return "\n".join(lines) + "\n"
