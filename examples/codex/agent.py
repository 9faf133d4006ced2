"""Trains with the Codex CLI as the agent. A row has a `task`, and the `answer` that must end up in answer.txt."""

import os
import subprocess
import tempfile
from pathlib import Path


def run(row, base_url, api_key, codex="codex", model="policy", sandbox="workspace-write"):
    """Run Codex on the row's task in an empty folder, and return 1 if it writes the answer."""
    provider = f'{{name="libra", base_url="{base_url}", env_key="OPENAI_API_KEY"}}'
    settings = ["model_provider=libra", f"model_providers.libra={provider}", "approval_policy=never"]
    settings.append("web_search=disabled")  # That tool runs on OpenAI's servers.
    options = [word for each in settings for word in ("--config", each)]
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home,
        tempfile.TemporaryDirectory() as folder,
    ):
        subprocess.run(
            [
                codex,
                "exec",
                "--skip-git-repo-check",
                "--model",
                model,
                "--sandbox",
                sandbox,
                *options,
                row["task"],
            ],
            cwd=folder,
            env=os.environ | {"CODEX_HOME": home, "OPENAI_API_KEY": api_key},
            stdin=subprocess.DEVNULL,
            check=True,
        )
        answer = Path(folder, "answer.txt")
        return float(answer.is_file() and answer.read_text().strip() == row["answer"])
