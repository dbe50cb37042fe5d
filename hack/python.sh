#!/usr/bin/env bash
# Installs conda-forge's Python into a system's file tree, for tests on a distribution whose own is
# too old. It goes in /opt/python, with links in /usr/local/bin. Needs micromamba.
#
# Usage: [PYTHON_VERSION=3.15] hack/python.sh ROOT
set -euo pipefail
root="$(realpath "${1:?usage: hack/python.sh ROOT}")"
root="${root%/}"
version="${PYTHON_VERSION:-$(<"$(dirname "$0")/../.python-version")}"
prefix=/opt/python

if ! command -v micromamba >/dev/null; then
  echo "cannot install Python $version without micromamba: see https://mamba.readthedocs.io/" >&2
  exit 3
fi
micromamba create --quiet --yes --prefix "$root$prefix" --relocate-prefix "$prefix" --always-copy \
  --override-channels --channel conda-forge "python=$version"
mkdir -p "$root/usr/local/bin"
ln --symbolic "$prefix"/bin/python{,3,"$version"} "$root/usr/local/bin"
