"""The shell scripts that run inside a container. They need a POSIX shell, tar, base64 and a few other basic tools."""

import shlex
from collections.abc import Mapping
from typing import Final

from executor.tasks.repos.history import EMPTY, REPLACE_HISTORY
from executor.tasks.repos.workspaces import STARTED
from executor.tasks.tools.sandbox import ONE_THREAD

WORKDIR: Final = "/testbed"

# Kill background processes, which must not see the next command or the hidden tests. `kill -1` spares the
# shell itself. It is skipped if the container shares the host's PID namespace ($1), because it would then
# reach processes outside the container.
KILL_REST: Final = (
    'own=$(readlink /proc/self/ns/pid) && [ -n "$own" ] && [ "$own" != "$1" ] && kill -9 -1 2>/dev/null'
)
RAISE_OOM_SCORE: Final = "{ echo 1000 >/proc/self/oom_score_adj; } 2>/dev/null; "
"""A shell prefix that makes the OOM killer choose this shell and its children before a trainer rank."""
_THREADS: Final = " ".join(f"{name}={value}" for name, value in ONE_THREAD.items())
RUN: Final = (
    f"""export {_THREADS}; nl='\n'; IFS= read -r exports; eval "$exports"; echo '{STARTED}'; """
    f"""/bin/sh -c "$2" 2>&1; code=$?; {KILL_REST}; exit $code"""
)
"""The script that runs command $2. Its variables come from `exports_line` on stdin, so `ps` cannot show them.

That line must be the first line of the input.
"""

_TAKE_TESTS: Final = f"""
tar -cz -C / r2e_tests -C {WORKDIR} run_tests.sh 2>/dev/null | base64 -w 0; echo
cd {WORKDIR} || exit
empty /r2e_tests r2e_tests run_tests.sh
rm -rf /r2e_tests 2>/dev/null
"""
PREPARE: Final = EMPTY + _TAKE_TESTS + REPLACE_HISTORY
"""The setup script that prints and deletes the hidden tests, then replaces the git history with one commit."""


def exports_line(variables: Mapping[str, str]) -> bytes:
    """Return one shell line that exports the environment variables for a command in a container."""
    exports = "".join(f"export {name}={shlex.quote(value)}; " for name, value in variables.items())
    # A value with a newline is single-quoted, so close the quotes, insert `$nl` and reopen them.
    one_line = exports.replace("\n", "'\"$nl\"'")
    return f"{one_line}\n".encode(errors="surrogateescape")
