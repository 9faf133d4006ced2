"""Uploads a trained model to the Hugging Face Hub, as TRL's `push_to_hub` asks."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any


def push(model: Path, name: str, values: Mapping[str, Any]) -> str:
    """Upload `model`, or only its adapter if it has one, and return a line for the user.

    name: the repository, unless `hub_model_id` gives one. values: the settings under TRL's names.
    """
    from huggingface_hub import HfApi  # pyright: ignore[reportMissingImports]

    folder = model / "adapter" if (model / "adapter").is_dir() else model
    name, revision = values.get("hub_model_id") or name, values.get("hub_revision")
    try:
        api = HfApi(token=values.get("hub_token"))
        name = api.create_repo(name, private=values.get("hub_private_repo"), exist_ok=True).repo_id
        api.upload_folder(repo_id=name, folder_path=folder, revision=revision)
    except Exception as error:  # The model is trained, and the caller must get it.
        why = str(error).strip().partition("\n")[0]
        return f"warning: push_to_hub: {folder} was not uploaded to {name} ({why}); the same call tries again"
    return f"{folder} is uploaded to {name}"
