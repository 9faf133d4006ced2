#!/usr/bin/env bash
# install_locked.sh PYTHON LOCK [PIN...] -- install exactly these packages, and Libra, into PYTHON's environment.
# install_locked.sh PYTHON --into OTHER FILE [ARG...] -- install a file's requirements for the Python OTHER, by uv.
# install_locked.sh PYTHON --write [--upgrade] -- write the lock files anew. Without --upgrade, allowed versions stay.
#
# uv installs several times as fast as pip. It does not read pip's settings, so a site's mirror is passed on here.
set -euo pipefail
python=$1
UV_VERSION=0.14.1

setting() {  # pip's setting of this name; a variable wins over its files
  local variable
  variable=PIP_$(tr a-z- A-Z_ <<<"$1")
  echo "${!variable:-$(sed -nE "s/^(global|install)\.$1='(.*)'$/\2/p" <<<"$pip_settings" | tail -n 1)}"
}

pip_settings=$("$python" -m pip config list)
options=(--quiet --python "$([ "$2" = --into ] && echo "$3" || echo "$python")")
for link in $(setting find-links); do options+=(--find-links "$link"); done
[ -z "$(setting index-url)" ] || options+=(--default-index "$(setting index-url)")
[ -z "$(setting cert)" ] || export SSL_CERT_FILE=${SSL_CERT_FILE:-$(setting cert)}
"$python" -m uv --version 2>/dev/null | grep -qF " $UV_VERSION" ||
  "$python" -m pip install --quiet --no-deps "uv==$UV_VERSION"

uv_pip() { "$python" -m uv pip "$1" "${options[@]}" "${@:2}"; }

write_locks() {
  local common=(--no-annotate --no-header --python-version "$(<.python-version)" "$@" pyproject.toml)
  uv_pip compile "${common[@]}" --extra executor requirements/real-cpu.txt \
    --python-platform x86_64-manylinux_2_34 --output-file requirements/real-cpu.lock >/dev/null
  uv_pip compile "${common[@]}" --extra dev --extra notebooks --extra wandb --extra docs --universal \
    --constraint requirements/real-cpu.lock --output-file requirements/dev.lock >/dev/null
}

if [ "$2" = --write ]; then
  write_locks "${@:3}"
  exit
elif [ "$2" = --into ]; then
  uv_pip install --requirement "${@:4}"
  exit
fi
uv_pip install --no-deps --requirement "$2" "${@:3}"
uv_pip install --no-deps --editable .
