#!/usr/bin/env bash
# Install the Debian packages that tests need: Slurm, munge, iproute2, searx, bubblewrap, mmdebstrap, and for the report Chromium
# and a Chinese font. Apptainer comes from conda-forge, by micromamba. `make test` runs this before pytest.
#
# Without root or apt-get it installs nothing and says which tests will be skipped. With REQUIRE_SYSTEM_PACKAGES=1, as
# in CI, a package that cannot be had is an error.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

skip() {
  echo "system packages: $1" >&2
  [ -z "${REQUIRE_SYSTEM_PACKAGES:-}" ] || exit 1
}

apt_get() {
  local output
  output=$(DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 "$@" 2>&1) && return
  printf '%s\nsystem packages: "apt-get %s" failed; its output is above\n' "$output" "$*" >&2
  exit 1
}

# Under root the tests run it as `nobody`, who may not reach this checkout. tests/support/apptainer.py looks in both.
install_apptainer() {
  local prefix=$PWD/build/apptainer
  [ "$(id -u)" != 0 ] || prefix=/opt/libra-tests/apptainer
  if [ -x "$prefix/bin/apptainer" ] || hash apptainer 2>/dev/null; then return; fi
  if ! hash micromamba 2>/dev/null; then
    echo "system packages: without micromamba or apptainer, the tests on real containers will be skipped" >&2
    return
  fi
  echo "system packages: installing apptainer into $prefix" >&2
  micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge apptainer ||
    skip "apptainer could not be installed, so the tests on real containers will be skipped"
}
install_apptainer

missing=()
hash slurmctld slurmd sbatch 2>/dev/null || missing+=(slurm-wlm)
hash munged 2>/dev/null || missing+=(munge)
/usr/bin/python3 -c "import importlib.util as u; assert u.find_spec('searx')" 2>/dev/null || missing+=(searx)
hash ip tc 2>/dev/null || missing+=(iproute2)
hash bwrap 2>/dev/null || missing+=(bubblewrap)
hash mmdebstrap 2>/dev/null || missing+=(mmdebstrap)
hash chromium 2>/dev/null || missing+=(chromium)
[ -n "$(fc-list :lang=zh 2>/dev/null)" ] || missing+=(fonts-wqy-microhei)

if [ "$(id -u)" != 0 ]; then
  skip "the Slurm tests start a private cluster, which needs root, so they will be skipped"
  [[ " ${missing[*]:-} " != *" searx "* ]] || skip "for the searx test, run: sudo apt-get install searx"
  hash bwrap 2>/dev/null || skip "for the sandbox and full-disk tests, run: sudo apt-get install bubblewrap"
  hash chromium 2>/dev/null || skip "for the report's browser test, run: sudo apt-get install chromium"
  exit
fi
[ ${#missing[@]} -gt 0 ] || exit 0
if ! command -v apt-get >/dev/null; then
  skip "there is no apt-get; install ${missing[*]} yourself, or their tests will be skipped"
  exit
fi

echo "system packages: installing ${missing[*]}" >&2
apt_get update
available=()
for package in "${missing[@]}"; do
  if [ -n "$(apt-cache madison "$package")" ]; then
    available+=("$package")
  else
    skip "apt offers no package $package here, so its tests will be skipped"
  fi
done
[ ${#available[@]} -eq 0 ] || apt_get install --yes --no-install-recommends "${available[@]}"
