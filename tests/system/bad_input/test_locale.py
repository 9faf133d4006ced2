"""Both programs under a locale that cannot print the user's text."""

import os
import subprocess
import sys

import pytest

from libra.config.reading.locating import EXAMPLES

ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": ""}


@pytest.mark.parametrize("verb", [("sim", "run"), ("executor", "check")], ids=" ".join)
def test_text_that_the_locale_lacks_is_escaped(tmp_path, verb):
    example = EXAMPLES / "executor_cipher_cpu.yaml"
    (tmp_path / "own.yaml").write_text(f"base_config: {example}\ndescription: café\n", encoding="utf-8")
    command = [sys.executable, "-m", *verb, str(tmp_path / "own.yaml"), "--show-config"]
    done = subprocess.run(command, env=os.environ | ASCII, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert r"caf\xe9" in done.stdout
