"""Removal of a repository's git history, which contains the future fix."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

EMPTY: Final = """
empty() {
    for path; do
        [ -e "$path" ] || [ -L "$path" ] || continue
        find "$path" ! -type d -exec rm -f {} + 2>/dev/null || rm -rf "$path" || exit
    done
}
"""
"""A shell function that deletes all files under its arguments.

Without root, a folder of an unpacked image can be emptied, but not removed or recreated.
"""
REPLACE_HISTORY: Final = """
git() { GIT_CEILING_DIRECTORIES="${PWD%/*}" command git -c safe.directory="$PWD" -c core.quotePath=false "$@"; }
if [ -L .git ] || [ -f .git ] && git rev-parse --git-dir >/dev/null 2>&1; then
    echo "Error: $PWD/.git points to a history elsewhere"; exit 1
fi
find . -path ./.git -prune -o -name .git -prune -print | while IFS= read -r history; do empty "$history"; done
[ -e .git ] || exit 0
git --version >/dev/null 2>&1 || { empty .git; exit 0; }
tracked=$(mktemp) && modules=$(mktemp) || exit
git ls-files --stage 2>/dev/null | grep '^160000 ' >"$modules"
while read -r _ _ _ module; do
    git update-index --force-remove -- "$module" || exit
done <"$modules"
git ls-files -z >"$tracked" 2>/dev/null
tag=$(git describe --tags --abbrev=0 2>/dev/null)
empty .git
git init --quiet >/dev/null && git update-index --add --remove -z --stdin <"$tracked" || exit
[ -s "$tracked" ] || git add --all >/dev/null 2>&1
while read -r _ _ _ module; do
    git add --force -- "$module" >/dev/null 2>&1
done <"$modules"
git -c user.name=libra -c user.email=libra@localhost commit --quiet --allow-empty -m "Initial commit" || exit
[ -z "$tag" ] || git tag "$tag"
rm -f "$tracked" "$modules"
"""
"""The shell script that replaces the history of the repository in the current folder with one commit.

It needs `EMPTY`. Pruning the history instead would repack the whole repository for every episode. The nearest
tag is kept, because packages derive their version from it. Submodules and nested clones lose their history too,
and become ordinary folders.
"""


def detach_histories(copy: Path) -> bool:
    """Unlink a copied git worktree from the original's history, and return whether the copy has any `.git`."""
    if (own := copy / ".git").is_symlink() or own.is_file():
        own.unlink()
        own.mkdir()
    return any(".git" in (*folders, *files) for _, folders, files in os.walk(copy))


def history_folders(repository: Path) -> Iterator[Path]:
    """Yield the git directories of a repository and of any repository that encloses it."""
    real = repository.resolve()
    for entry in (folder / ".git" for folder in (real, *real.parents)):
        if os.path.isfile(entry):  # A worktree or submodule.
            entry = entry.parent / _line(entry).removeprefix("gitdir: ")
            if os.path.isfile(entry / "commondir"):
                entry /= _line(entry / "commondir")
        if os.path.isdir(entry):
            yield entry


def _line(file: Path) -> str:
    return os.fsdecode(file.read_bytes()).strip()
