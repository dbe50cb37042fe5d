#!/usr/bin/env bash
# Checks that a contributor without root or apt (on Fedora, for example) can lint, test and run the
# demo. This script disables apt-get and adds a user, so only run it through `make fresh-user`,
# which uses the throwaway system created by hack/fresh.sh.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ "$(findmnt --noheadings --output SOURCE /)" != fresh ]; then
  echo "this script would disable apt-get on this machine; run make fresh-user instead" >&2
  exit 2
fi

install_packages() { # install_packages PACKAGE...
  DEBIAN_FRONTEND=noninteractive /root/apt-get install --yes --no-install-recommends "$@" >/dev/null
}

as_user() { # as_user COMMAND...
  runuser --user contributor -- env PATH=/usr/local/bin:/usr/bin "$@"
}

apt-get update >/dev/null
mv /usr/bin/apt-get /root
useradd --create-home contributor
chown --recursive contributor .

install_packages git
as_user git init --quiet
as_user make lint

# Check that a plain "uv run" works; hack/uv.sh only adds the package index settings. uv needs a
# C compiler to build python-iptables.
install_packages gcc libc6-dev
as_user UV_PROJECT_ENVIRONMENT=/home/contributor/venv hack/uv.sh run pytest
as_user git check-ignore uv.lock

install_packages conntrack iproute2 iptables nfacct nftables
as_user make demo test
