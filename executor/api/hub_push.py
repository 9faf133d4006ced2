"""Upload of a trained model to the Hugging Face Hub, for TRL's `push_to_hub` setting."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from libra.system.hub_retries import retried


def push(model: Path, name: str, values: Mapping[str, Any]) -> str:
    """Upload the model, or only its adapter if it has one, to the Hub and return a status message.

    `name` is the repository, unless `values` (the TRL settings) has a `hub_model_id`.
    """
    from huggingface_hub import HfApi  # pyright: ignore[reportMissingImports]

    folder = model / "adapter" if (model / "adapter").is_dir() else model
    name, revision = values.get("hub_model_id") or name, values.get("hub_revision")
    try:
        api = HfApi(token=values.get("hub_token"))
        name = retried(
            partial(api.create_repo, name, private=values.get("hub_private_repo"), exist_ok=True)
        ).repo_id
        retried(partial(api.upload_folder, repo_id=name, folder_path=folder, revision=revision))
    except Exception as error:  # Training succeeded, so the caller must still get the model.
        why = str(error).strip().partition("\n")[0]
        return f"warning: push_to_hub: {folder} was not uploaded to {name} ({why}); the same call tries again"
    return f"{folder} is uploaded to {name}"
