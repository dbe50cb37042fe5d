#!/usr/bin/env bash
# Runs pytest in a QEMU virtual machine that boots the kernel in .tools/linux. The guest sees the
# host's files read-only and has no network. `hack/setup.sh vm` installs the kernel and QEMU.
#
# Usage: [BLOCKED_MODULES="MODULE..."] hack/vm.sh PYTEST_ARGUMENT...
#
# BLOCKED_MODULES lists kernel modules that the guest is prevented from loading.
#
# The host must be Debian on x86-64, but needs no KVM. The output is saved in build/vm. Don't edit
# the checkout during a run, because the guest reads its files from there.
set -euo pipefail
cd "$(dirname "$0")/.."
pytest=(.venv/bin/python -m pytest -p no:randomly -p no:cacheprovider)
results=build/vm

run_guest() {
  exec >>"$results/log" 2>&1
  # virtme-ng mounts the host's files without caching, which makes every process slow to start.
  # Mount the most heavily used directories again with caching enabled. python-iptables runs gcc
  # whenever it is imported.
  mkdir /run/host
  mount -t 9p -o ro,trans=virtio,cache=loose,msize=524288 host /run/host
  local dir library status=0
  library="$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
  for dir in /usr/bin /usr/sbin /usr/lib/{x86_64-linux-gnu,gcc} "$library" "$PWD"/{.tools,.venv,agent,tests}; do
    mount --bind "/run/host$(realpath "$dir")" "$dir"
  done
  export TMPDIR=/var/tmp HYPOTHESIS_STORAGE_DIRECTORY=/var/tmp/hypothesis # writable, in memory
  export DISPOSABLE_KERNEL=1 # lets tests unload modules and change settings that aren't namespaced
  install -D "$results/blocked" /run/modprobe.d/onenth-blocked.conf
  # Load br_netfilter up front, because tests can only turn it off once its sysctls exist.
  modprobe --all ip_vs sctp br_netfilter tun
  uname --kernel-name --kernel-release
  "${pytest[@]}" --verbose --timeout 1800 "@$results/arguments" || status=$?
  echo "$status" >"$results/status"
}

run_host() {
  # Compile the bytecode here, since the guest can't write it. Collecting the tests also catches
  # invalid pytest arguments before the guest boots.
  .venv/bin/python -m compileall -q agent tests
  "${pytest[@]}" --collect-only -qq "$@"
  rm -rf "$results"
  mkdir -p "$results"
  touch "$results/log"
  printf '%s\n' "$@" >"$results/arguments"
  local module
  for module in ${BLOCKED_MODULES:-}; do
    echo "install $module /bin/false"
  done >"$results/blocked"
  # With -icount, the guest's clock advances by 1 ns per instruction. Test timeouts and TCP timers
  # therefore behave the same no matter how slow the emulation is.
  local qemu="-icount shift=0 -cpu qemu64"
  qemu+=" -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"
  tail --follow --pid $$ "$results/log" &
  PATH="$PWD/.venv/bin:$PATH" vng --run .tools/linux/boot/vmlinuz-* --disable-kvm --force-9p \
    --cpus 1 --memory 3G --append mitigations=off --qemu-opts="$qemu" --rwdir "$results" \
    --verbose --exec "hack/vm.sh --guest" </dev/null 2>&1 | cat >"$results/console" || true
  sleep 1 # give tail time to print the end of the log
  if [ ! -s "$results/status" ]; then
    echo "the virtual machine stopped before pytest finished; see $results/console" >&2
    exit 1
  fi
  exit "$(cat "$results/status")"
}

if [ "${1:-}" = --guest ]; then
  run_guest
else
  run_host "$@"
fi
