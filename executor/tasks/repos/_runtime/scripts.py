"""The shell scripts that run inside a container. They need a POSIX shell, tar, base64 and a few other basic tools."""

import shlex
from collections.abc import Mapping
from typing import Final

from executor.tasks.repos.places import STARTED
from executor.tasks.tools._threads import ONE_THREAD

WORKDIR: Final = "/testbed"

# What was left in the background must not see the next command, nor hidden tests. `kill -1` spares the shell itself;
# it would reach far beyond a container that shares our process ids, so there it is left out. $1: our namespace.
KILL_REST: Final = (
    'own=$(readlink /proc/self/ns/pid) && [ -n "$own" ] && [ "$own" != "$1" ] && kill -9 -1 2>/dev/null'
)
RAISE_OOM_SCORE: Final = "{ echo 1000 >/proc/self/oom_score_adj; } 2>/dev/null; "
"""Makes this shell and its children the kernel's first victims when memory runs out, ahead of a trainer rank."""
_THREADS: Final = " ".join(f"{name}={value}" for name, value in ONE_THREAD.items())
RUN: Final = (
    f"""export {_THREADS}; nl='\n'; IFS= read -r exports; eval "$exports"; echo '{STARTED}'; """
    f"""/bin/sh -c "$2" 2>&1; code=$?; {KILL_REST}; exit $code"""
)
"""Runs the command $2. The first line of its input is that of `exports_line`, so that `ps` shows no value."""

# In an unpacked image and without root, a folder of the image can be emptied, but not removed or made anew.
_EMPTY: Final = """
empty() {
    for path; do
        [ -e "$path" ] || [ -L "$path" ] || continue
        find "$path" ! -type d -exec rm -f {} + 2>/dev/null || rm -rf "$path" || exit
    done
}
"""
_TAKE_TESTS: Final = f"""
tar -cz -C / r2e_tests -C {WORKDIR} run_tests.sh 2>/dev/null | base64 -w 0; echo
cd {WORKDIR} || exit
empty /r2e_tests r2e_tests run_tests.sh
rm -rf /r2e_tests 2>/dev/null
"""
# Submodules become ordinary folders of the one commit, since their histories go too.
_REPLACE_HISTORY: Final = """
[ -e .git ] || exit 0
git --version >/dev/null 2>&1 || { empty .git; exit 0; }
git() { command git -c safe.directory="$PWD" -c core.quotePath=false "$@"; }
tracked=$(mktemp) && modules=$(mktemp) || exit
git ls-files --stage 2>/dev/null | grep '^160000 ' >"$modules"
while read -r _ _ _ module; do
    git update-index --force-remove -- "$module" || exit
    find "./$module" -name .git -prune | while IFS= read -r history; do empty "$history"; done
done <"$modules"
git ls-files -z >"$tracked" 2>/dev/null
tag=$(git describe --tags --abbrev=0 2>/dev/null)
empty .git
git init --quiet >/dev/null && git update-index --add --remove -z --stdin <"$tracked" || exit
while read -r _ _ _ module; do
    git add --force -- "$module" >/dev/null 2>&1
done <"$modules"
git -c user.name=libra -c user.email=libra@localhost commit --quiet --allow-empty -m "Initial commit" || exit
[ -z "$tag" ] || git tag "$tag"
rm -f "$tracked" "$modules"
"""
PREPARE: Final = _EMPTY + _TAKE_TESTS + _REPLACE_HISTORY
"""Prints the hidden tests and removes them. The image's git history holds the later fix, so one commit replaces it;
pruning would repack all of it for every episode. The nearest tag stays, as packages take their version from it."""


def exports_line(variables: Mapping[str, str]) -> bytes:
    """Return one line of shell that exports the variables, for `RUN`."""
    exports = "".join(f"export {name}={shlex.quote(value)}; " for name, value in variables.items())
    # A value with a line break stands in single quotes, which are closed around the variable that holds one.
    one_line = exports.replace("\n", "'\"$nl\"'")
    return f"{one_line}\n".encode(errors="surrogateescape")
