#!/usr/bin/env bash
# Runs a shell command as root on a fresh, minimal Debian that has only make, Python and a copy of
# the checkout. Only the host's DNS, apt, pip and proxy settings carry over. The environment is
# reset to PATH, HOME and the proxy variables. `hack/setup.sh fresh` installs the dependencies.
#
# Usage: [PYTHON_VERSION=3.15] hack/fresh.sh 12|13 COMMAND
#
# The new system lives on a tmpfs in its own mount and PID namespaces. When the command exits, the
# kernel kills any remaining processes and frees the tmpfs. The script therefore needs no cleanup
# step, which could accidentally delete host files through a bind mount.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH="$PATH:/usr/sbin:/sbin"
root="$PWD/build/fresh"
checkout=/opt/onenth
declare -A codenames=([12]=bookworm [13]=trixie)

install_debian() { # install_debian CODENAME
  local mirror settings
  # Reuse the host's Debian mirror. If it has none, mmdebstrap falls back to its default.
  # shellcheck disable=SC2016 # $(REPO_URI) is expanded by apt, not by the shell
  mirror="$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$' || true)"
  settings="$(apt-config dump --no-empty Acquire::{http,https,Retries,Check-Valid-Until})"
  mmdebstrap --quiet --variant minbase --include make ${settings:+--aptopt "$settings"} \
    "$1" "$root" ${mirror:+"$mirror"} </dev/null
  cp /etc/hosts /etc/resolv.conf "$root/etc"
}

copy_client_settings() {
  local settings certificates
  settings="$(.venv/bin/python -m pip config list | sed -E "s/^(:env:|install|global)\.(.*)='(.*)'$/\2=\3/")"
  certificates="$(sed -n '/^cert=/{s///p;q}' <<<"$settings")"
  # Copy the host's CA bundle, since a proxy may use a private CA. Keep it out of the default path,
  # which installing ca-certificates would overwrite.
  install -D --mode 644 "${certificates:-/etc/ssl/certs/ca-certificates.crt}" "$root/etc/ssl/host.crt"
  echo 'Acquire::https::CaInfo "/etc/ssl/host.crt";' >"$root/etc/apt/apt.conf.d/99zz-host"
  {
    printf '[global]\ncert=/etc/ssl/host.crt\n'
    sed -nE '/^(index-url|trusted-host|proxy)=/p' <<<"$settings" | sort --unique --field-separator = --key 1,1
  } >"$root/etc/pip.conf"
}

copy_checkout() {
  mkdir "$root$checkout"
  git ls-files -z --cached --others --exclude-standard \
    | tar --create --null --ignore-failed-read --files-from - \
    | tar --extract --no-same-owner --directory "$root$checkout"
}

enter() { # enter COMMAND
  local proxies
  mapfile -t proxies < <(env | grep -iE '^(https?|no)_proxy=')
  mount --types proc proc "$root/proc"
  mount --rbind /sys "$root/sys"
  mount --types devpts --options newinstance devpts "$root/dev/pts"
  chmod 1777 "$root/dev/shm"
  cd "$root"
  # Use pivot_root, because the kernel doesn't let a chrooted process create user namespaces.
  pivot_root . mnt
  hash -r
  umount --lazy /mnt
  cd "$checkout"
  # Don't exec: this shell has to remain PID 1 to reap orphaned processes.
  env --ignore-environment PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root \
    "${proxies[@]}" bash -c "$1"
}

if [ $# -ne 2 ] || [ -z "${codenames[$1]:-}" ]; then
  echo "usage: hack/fresh.sh 12|13 COMMAND" >&2
  exit 2
fi
if [ "$(id -u)" -ne 0 ]; then
  echo "cannot create a new system without root; run the command with sudo" >&2
  exit 3
fi
if [ -z "${FRESH_IS_UNSHARED:-}" ]; then
  FRESH_IS_UNSHARED=1 exec unshare --mount --propagation private --pid --kill-child --mount-proc \
    hack/fresh.sh "$@"
fi

echo "installing a minimal Debian $1 for: $2"
mkdir -p "$root"
mount --types tmpfs --options mode=755 fresh "$root"
install_debian "${codenames[$1]}"
hack/python.sh "$root"
copy_client_settings
copy_checkout
enter "$2"
