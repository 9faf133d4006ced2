"""The `export` command, which converts a run's checkpoint to Hugging Face format."""

import argparse
import functools
import importlib.util
import json
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from executor.startup.model_source import find_source
from executor.storage.run_folder import CHECKPOINTS, RUN_FILE
from executor.tasks.prompts.serving import serving_notes, write_template_defaults
from executor.trainer.checkpoint_metadata import MODEL_FILES, read_facts
from executor.trainer.models.shape import shape_from
from libra.config.install_paths import install_executor
from libra.core.errors import UserError
from libra.cost.model_config import ModelConfig


def export(args: argparse.Namespace) -> int:
    """Export a checkpoint in Hugging Face format to a new or empty folder.

    The run is only read, so it may be in progress.
    """
    out: Path = args.out
    checkpoint = _find_checkpoint(args.run, args.step)
    facts = read_facts(checkpoint)
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise UserError(f"--out: {out} exists and is not an empty folder; name a new one")
    if args.model:
        model = find_source(args.model, Path()).folder
    else:  # The FSDP backend also needs the initial model's weights.
        model = Path(facts["model_path"]) if "fsdp" in facts else _start_model(checkpoint)
    if "fsdp" in facts and not model.is_dir():
        raise UserError(
            f"{model}: the run's start model is not there; give its folder or hub id with --model"
        )
    shape = shape_from(ModelConfig.read(model).fields, model, fsdp="fsdp" in facts)
    if importlib.util.find_spec("torch") is None:
        raise UserError(f"export needs torch; run it with the trainer's Python, or {install_executor()}")
    from executor.trainer.checkpoint_reader import read_weights
    from executor.trainer.models.hf_folder import write_hf

    settings = _run_settings(checkpoint)
    if "fsdp" in facts:
        from executor.trainer.fsdp.export import write_final

        write = functools.partial(write_final, checkpoint, model)
    else:
        write = functools.partial(write_hf, read_weights(checkpoint, shape), model)
    out.mkdir(parents=True, exist_ok=True)
    # `out` may be a mount point or the current folder, so fill it instead of replacing it. Move config.json
    # last, because the folder loads as a model only once that file exists.
    with tempfile.TemporaryDirectory(prefix="partial-", dir=out) as partial:
        written = Path(partial) / "model"
        write(written)
        write_template_defaults(written, settings.get("chat_template_kwargs", {}))
        for path in sorted(written.iterdir(), key=lambda path: path.name == "config.json"):
            path.rename(out / path.name)
    print(f"exported step {facts['version']} to {out}")
    for note in serving_notes(settings.get("sampling", {}).get("stop", ())):
        print(note)
    if not settings:
        print(
            f"note: no {RUN_FILE} is above the checkpoint, so the template lacks the run's chat_template_kwargs"
        )
    return 0


def _run_settings(checkpoint: Path) -> dict[str, Any]:
    """Return the `executor` config of the checkpoint's run, or {} if the checkpoint is outside a run folder."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        return json.loads((checkpoint.absolute().parents[2] / RUN_FILE).read_bytes())["config"]["executor"]
    return {}


def _find_checkpoint(run: Path, step: int | None) -> Path:
    """Return the trainer's checkpoint folder for `step` (default: latest).

    `run` is the folder of a run or of one checkpoint.
    """
    if (run / "trainer").is_dir():
        found = {read_facts(run / "trainer")["version"]: run}
    else:
        named = {path.name.removeprefix("step-"): path for path in (run / CHECKPOINTS).glob("step-*")}
        found = {int(number): path for number, path in named.items() if number.isdecimal()}
    if not found:
        why = "has no checkpoint" if run.is_dir() else "no such folder"
        raise UserError(f"{run}: {why}; give the folder of a run that has saved a checkpoint")
    if step is not None and step not in found:
        kept = ", ".join(map(str, sorted(found)))
        raise UserError(f"--step: {run} has no checkpoint of step {step}; choose one of: {kept}")
    return found[max(found) if step is None else step] / "trainer"


def _start_model(checkpoint: Path) -> Path:
    """Return the folder with the initial model's config and tokenizer.

    If the checkpoint lacks these files, the run's recorded model path is used.
    """
    folders = [checkpoint / MODEL_FILES]
    with suppress(OSError, ValueError, LookupError, TypeError):
        spec = checkpoint.absolute().parents[2] / "logs" / "trainer_spec.json"
        folders.append(Path(json.loads(spec.read_bytes())["model_path"]))
    if (named := Path(_run_settings(checkpoint).get("model_path") or "")).is_absolute():
        folders.append(named)
    for folder in folders:
        if (folder / "config.json").is_file():
            return folder
    raise UserError(
        f"{folders[-1]}: the run's start model is not there; give its folder or hub id with --model"
    )
