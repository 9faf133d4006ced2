#!/usr/bin/env bash
# install_python.sh PYTHON VERSION STAMP -- install conda-forge's Python of that version into the folder of STAMP.
#
# It gets the newest base and test packages and a Jupyter kernel, but not Libra. PYTHON's uv installs them.
set -euo pipefail
python=$1 version=$2 stamp=$3
folder=$PWD/$(dirname "$stamp")

# `make test-pythons` and a test beside it may both ask for the same Python.
mkdir -p "$(dirname "$folder")"
exec 9>"$folder.lock"
"$python" -c 'import fcntl; fcntl.flock(9, fcntl.LOCK_EX)'
[ ! "$stamp" -nt pyproject.toml ] || exit 0

if [ ! -e "$stamp" ]; then
  rm -rf "$folder"
  micromamba create --quiet --yes --prefix "$folder" --channel conda-forge "python=$version"
fi
"$(dirname "$0")/install_locked.sh" "$python" --into "$folder/bin/python" pyproject.toml \
  --upgrade --extra tests ipykernel nbclient
touch "$stamp"
