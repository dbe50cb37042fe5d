#!/usr/bin/env bash
# Regenerates requirements.lock, which pins the version and hashes of every dependency in
# pyproject.toml. Existing pins are kept unless --upgrade is given.
#
# Usage: hack/lock.sh [--upgrade]
#
# We avoid uv's own format, uv.lock, because it hardcodes the package index URL for every file.
set -euo pipefail
cd "$(dirname "$0")/.."
hack/uv.sh pip compile --quiet --generate-hashes --universal --python-version "$(<.python-version)" \
  --no-emit-index-url --no-annotate --custom-compile-command hack/lock.sh \
  --extra plugin --group install --group build --group test-all --group lint --group docs \
  --group fuzz --group vm --group audit \
  --output-file requirements.lock "$@" pyproject.toml
