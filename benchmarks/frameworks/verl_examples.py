"""Which of verl's example scripts pass the start check for recording.

    python -m benchmarks.frameworks.verl_examples CHECKOUT

Run it in `.venv-verl`. A script is read and never run. Hydra composes its settings with verl's defaults,
and Libra's callback gets them as it would in the job. No model is downloaded, and Ray does not start.
"""

import argparse
import contextlib
import io
import os
import sys
import tempfile
import warnings
from collections import Counter
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from executor.verl import Libra
from libra.core.errors import UserError
from libra.frameworks.settings import ENTRY, Settings
from sim.advice.readers.source import open_source

LEAST_SHARE: Final = 0.95
_PROGRAM: Final = "verl.trainer.main_ppo"


def composed(settings: Settings) -> Any:
    """Return the configuration that Hydra would make. A value from the script's environment keeps its default."""
    hydra, omegaconf = import_module("hydra"), import_module("omegaconf")
    groups = [f"model_engine={settings.peek('model_engine')}"] if settings.peek("model_engine") else []
    with hydra.initialize_config_module("verl.trainer.config", version_base=None):
        config = hydra.compose("ppo_trainer", groups)
    for key, entry in settings.entries.items():
        if "." in key and not key.startswith("-") and not entry.value.missing:
            value = omegaconf.OmegaConf.from_dotlist([f"value={entry.value.text}"])
            plain = omegaconf.OmegaConf.to_container(value)["value"]
            omegaconf.OmegaConf.update(config, key, plain, force_add=True)
    return config


def outcome(config: Any) -> tuple[str, str]:
    """Return what the start check makes of a job on H100, and its last line."""
    said, main = io.StringIO(), SimpleNamespace(__spec__=SimpleNamespace(name=_PROGRAM))
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(said):
        try:
            with mock.patch.dict(sys.modules, {"__main__": main}):
                Libra(out=folder, hardware="H100").on_run_start(config)
        except SystemExit:
            return "refused", said.getvalue().splitlines()[-1]
    line = said.getvalue().splitlines()[-1]
    if "libra" not in config:
        return "failed", line
    return ("recorded, not modelled" if "cannot be modelled" in line else "recorded"), line


def main() -> int:
    """Print each script that is not simply recorded, and the counts."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("checkout", type=Path, help="a checkout of verl")
    os.environ["HF_HUB_OFFLINE"] = "1"
    warnings.simplefilter("ignore")  # Hydra warns of its own use of OmegaConf.
    import_module("verl.trainer.ppo.v1.agent_loop_tq")  # Otherwise each check would import it anew.
    counts = Counter[str]()
    for path in sorted(parser.parse_args().checkout.glob("examples/**/*.sh")):
        if _PROGRAM not in path.read_text():
            continue
        try:
            source = open_source(path, {}, 8)
            assert source is not None
            if source.settings.peek(ENTRY) != _PROGRAM:
                continue
            result, line = outcome(composed(source.settings))
        except UserError as error:
            result, line = "script not read", str(error)
        counts[result] += 1
        if result != "recorded":
            print(f"{path.name}: {result}: {line[-150:]}")
    print(dict(counts))
    return int(counts["recorded"] + counts["recorded, not modelled"] < LEAST_SHARE * counts.total())


if __name__ == "__main__":
    sys.exit(main())
