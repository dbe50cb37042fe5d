#!/usr/bin/env bash
# Installs any missing dependencies for the given task: system packages with apt, pinned Python
# packages in .venv, and binaries for tests and linting in .tools.
#
# Usage: hack/setup.sh run|plugin|lint|docs|test|test-all|e2e|failover-report|fuzz|vm|fresh|audit
set -euo pipefail
trap 'exit 130' INT TERM # don't mistake an interrupted check for a missing dependency
cd "$(dirname "$0")/.."
purpose="${1:-run}"
tools="$PWD/.tools"
PATH="$PATH:/usr/sbin:/sbin"
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT

# conda-forge packages. tests/support/programs.py lists which of their binaries the tests use.
linters=(actionlint shellcheck)
test_programs=(coredns kubernetes-helm)
if [ -z "${KUBERNETES_BIN:-}" ]; then # conda-forge can be a few releases behind
  test_programs+=(kubernetes-{client,node,server}"<=${KUBERNETES_VERSION:-$(<.kubernetes-version)}")
fi
# Debian packages that the tests run alongside the agent.
neighbors=(containernetworking-plugins firewalld iptables-persistent netfilter-persistent procps ufw)

has() {
  command -v "$1" >/dev/null 2>&1
}

python_version="$(<.python-version)"

is_recent_python() {
  "$1" -c "import sys; sys.exit(sys.version_info < (${python_version/./, }))" >/dev/null 2>&1
}

find_python() {
  local name
  for name in "python$python_version" python3 $(compgen -c python3.); do
    if [[ $name =~ ^python[0-9.]+$ ]] && is_recent_python "$name"; then
      echo "$name"
      return
    fi
  done
  echo python3
}

python="${PYTHON:-$(find_python)}"
export PYTHON="$python" # for hack/uv.sh

quietly() { # quietly COMMAND...: show the output only if the command fails
  "$@" >"$scratch/log" 2>&1 || {
    cat "$scratch/log" >&2
    return 1
  }
}

apt_install() { # apt_install PACKAGE...
  if ! has apt-get; then
    echo "missing: $* (Debian package names); install them with your system's package manager" >&2
    return 1
  fi
  if [ "$(id -u)" -ne 0 ]; then
    echo "missing: $*; run: sudo apt-get install $*" >&2
    return 1
  fi
  echo "installing $*"
  quietly apt-get update \
    && DEBIAN_FRONTEND=noninteractive quietly apt-get install --yes --no-install-recommends "$@"
}

install_required_packages() {
  local missing=()
  [ -d .venv ] || "$python" -c 'import ensurepip, venv' 2>/dev/null || missing+=("${python##*/}-venv")
  case "$purpose" in
    plugin | docs | audit) ;;
    lint)
      has git || missing+=(git)
      ;;
    fresh)
      has git || missing+=(git)
      has mmdebstrap || missing+=(mmdebstrap)
      [ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || missing+=(debian-archive-keyring)
      ;;
    *)
      has gcc || missing+=(gcc) # needed to build python-iptables
      [ -e /usr/include/stdio.h ] || missing+=(libc6-dev)
      has xtables-nft-multi || missing+=(iptables)
      has nft || missing+=(nftables)
      has conntrack || missing+=(conntrack)
      has ip || missing+=(iproute2)
      [ "$purpose" = run ] || has nfacct || missing+=(nfacct)
      ;;
  esac
  [ "${#missing[@]}" -eq 0 ] || apt_install "${missing[@]}" || exit 3
}

install_docker() {
  local missing=()
  docker info >/dev/null 2>&1 || has dockerd || missing+=(docker.io)
  # If the base image can't be pulled, the e2e tests build one with debootstrap.
  if ! docker image inspect debian:trixie-slim >/dev/null 2>&1 \
    && ! timeout 60 docker pull --quiet debian:trixie-slim >/dev/null 2>&1; then
    has debootstrap || missing+=(debootstrap)
    [ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || missing+=(debian-archive-keyring)
  fi
  [ "${#missing[@]}" -eq 0 ] || apt_install "${missing[@]}" || exit 3
  # Debian 13 and later ship the docker command in a separate package.
  has docker || apt_install docker-cli || exit 3
}

install_optional_packages() {
  local missing=() program
  for program in chromium curl fish haproxy ipset ipvsadm zsh; do
    has "$program" || missing+=("$program")
  done
  [ "${#missing[@]}" -eq 0 ] || apt_install "${missing[@]}" \
    || echo "tests that need ${missing[*]} will be skipped" >&2
}

install_conda_packages() { # install_conda_packages PACKAGE...
  local missing=() package
  for package in "$@"; do
    grep -qxF "$package" "$tools/requested" 2>/dev/null || missing+=("$package")
  done
  if [ "${#missing[@]}" -eq 0 ] || ! has micromamba; then
    return
  fi
  echo "installing ${missing[*]} in .tools"
  # micromamba won't install into a non-empty directory (.tools may already contain Prometheus)
  # unless conda-meta/history marks it as a conda environment.
  mkdir -p "$tools/conda-meta"
  touch "$tools/conda-meta/history"
  if quietly micromamba install --yes --prefix "$tools" --override-channels --channel conda-forge "$@"; then
    printf '%s\n' "${missing[@]}" >>"$tools/requested"
  else
    echo "checks that need ${missing[*]} will be skipped" >&2
  fi
}

download() ( # download PACKAGE
  cd "$scratch"
  apt-get download "$1" || { apt-get update && apt-get download "$1"; }
)

# Extract the binaries rather than install Debian's package, which would start a service.
unpack_prometheus() {
  local program
  for program in prometheus promtool; do
    if [ -x "$tools/bin/$program" ] || has "$program" || ! has apt-get; then
      continue
    fi
    echo "installing $program in .tools"
    # Debian 13 packages promtool separately. In older releases, "prometheus" contains both.
    if [ ! -x "$scratch/usr/bin/$program" ] && quietly download "$program"; then
      dpkg-deb --extract "$scratch/$program"_*.deb "$scratch"
    fi
    install -D --target-directory "$tools/bin" "$scratch/usr/bin/$program" \
      || echo "tests that need $program will be skipped" >&2
  done
}

apt_from_debian() ( # apt_from_debian RELEASE ARGUMENT...: apt-get, with this machine's mirror
  cd "$scratch"
  local mirror options=(-o Dir::Etc::SourceList="$scratch/sources.list" -o Dir::Etc::SourceParts=-
    -o Dir::State::Lists="$scratch/lists" -o Dir::Cache="$scratch")
  mkdir -p lists
  apt-get update
  # shellcheck disable=SC2016 # $(REPO_URI) is expanded by apt, not by the shell
  mirror="$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)"
  mirror="${mirror:-http://deb.debian.org/debian}" # on Ubuntu
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >sources.list
  apt-get "${options[@]}" update && apt-get "${options[@]}" "${@:2}"
)

download_from_debian() { # download_from_debian RELEASE PACKAGE
  apt_from_debian "$1" download "$2"
}

# Each nft release can reserve more words, so the tests also load our tables with that of Debian's
# testing suite. It needs that suite's libraries too.
unpack_newest_nft() {
  local root="$tools/newest-nft" archive
  if [ -x "$tools/bin/nft-newest" ] || ! has apt-get; then
    return
  fi
  echo "installing the newest nft in .tools"
  mkdir -p "$scratch/nft/partial" "$tools/bin"
  if ! quietly apt_from_debian testing install --download-only --yes --no-install-recommends \
    -o Dir::State::status=/dev/null -o Dir::Cache::Archives="$scratch/nft" \
    -o Debug::NoLocking=true nftables; then
    echo "tests that need the newest nft will be skipped" >&2
    return
  fi
  for archive in "$scratch"/nft/*.deb; do
    dpkg-deb --extract "$archive" "$root"
  done
  local loader=("$root"/usr/lib/*-linux-*/ld-linux*)
  printf '#!/bin/sh\nexec "%s" --library-path "%s" "%s" "$@"\n' \
    "${loader[0]}" "${loader[0]%/*}" "$root/usr/sbin/nft" >"$tools/bin/nft-newest"
  chmod +x "$tools/bin/nft-newest"
}

# Prefer Debian 13's etcd. The benchmarks need kube-apiserver to serve lists from its watch cache,
# and Debian 12's etcd is too old for that.
unpack_etcd() {
  if [ -x "$tools/bin/etcd" ] || ! has apt-get; then
    return
  fi
  echo "installing etcd in .tools"
  if download_from_debian trixie etcd-server >/dev/null 2>&1 || quietly download etcd-server; then
    dpkg-deb --extract "$scratch"/etcd-server_*.deb "$scratch"
    install -D --target-directory "$tools/bin" "$scratch/usr/bin/etcd"
  else
    echo "tests that need etcd will be skipped" >&2
  fi
}

# Each Kubernetes release needs a recent kind, which only Debian's testing suite packages.
unpack_kind() {
  if [ -x "$tools/bin/kind" ] || has kind || ! has apt-get; then
    return
  fi
  echo "installing kind in .tools"
  quietly download_from_debian testing kind || exit 3
  dpkg-deb --extract "$scratch"/kind_*.deb "$scratch"
  install -D --target-directory "$tools/bin" "$scratch/usr/bin/kind"
}

# Also downloads the dependencies that this machine is missing. Each package is resolved on its
# own, because ufw conflicts with netfilter-persistent. Nothing is installed, so dpkg's lock isn't
# needed.
download_with_dependencies() { # download_with_dependencies DIRECTORY PACKAGE...
  local package
  mkdir -p "$1/partial"
  apt-get update || return
  for package in "${@:2}"; do
    apt-get install --download-only --reinstall --yes --no-install-recommends \
      -o Dir::Cache::Archives="$1" -o Debug::NoLocking=true "$package" || return
  done
}

# Extract the firewalls rather than install them, which would change this machine's rules.
# tests/support/netns/neighbors.py runs them in namespaces, which requires root.
unpack_neighbors() {
  local root="$scratch/neighbors" archive
  if [ -d "$tools/neighbors" ] || ! has apt-get || [ "$(id -u)" -ne 0 ]; then
    return
  fi
  echo "unpacking firewalls and CNI plugins in .tools"
  if ! quietly download_with_dependencies "$scratch/archives" "${neighbors[@]}"; then
    echo "tests that need firewalls or CNI plugins will be skipped" >&2
    return
  fi
  # Debian 12's packages still have files in /bin, /lib and /sbin, which are symlinks into /usr.
  mkdir -p "$tools" "$root"/usr/{bin,lib,sbin}
  ln --symbolic usr/{bin,lib,sbin} "$root"
  for archive in "$scratch"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$archive" | tar --extract --keep-directory-symlink --directory "$root"
  done
  if has /usr/bin/python3; then # the firewalls run on Debian's Python
    /usr/bin/python3 -m compileall -q "$root/usr/lib/python3"
  fi
  mv "$root" "$tools"
}

install_qemu() {
  local missing=()
  has qemu-system-x86_64 || missing+=(qemu-system-x86)
  has busybox || missing+=(busybox-static)
  has depmod || missing+=(kmod)
  has file || missing+=(file) # virtme-ng uses it to detect the kernel version
  [ "${#missing[@]}" -eq 0 ] || apt_install "${missing[@]}" || exit 3
}

download_linux() (
  download_from_debian bookworm linux-image-amd64 # a metapackage that depends on the latest kernel
  local depends
  depends="$(dpkg-deb --field "$scratch"/linux-image-amd64_*.deb Depends)"
  download_from_debian bookworm "${depends%% *}"
)

# Extract the kernel rather than install its package, which would change how this machine boots.
unpack_linux() {
  if [ -d "$tools/linux" ]; then
    return
  fi
  echo "installing Debian 12's kernel in .tools"
  quietly download_linux || exit 3
  dpkg-deb --extract "$scratch"/linux-image-[0-9]*.deb "$scratch/linux"
  depmod --basedir "$scratch/linux" "$(basename "$scratch"/linux/lib/modules/*)"
  mkdir -p "$tools"
  mv "$scratch/linux" "$tools"
}

uv_install() { # uv_install ARGUMENT...: uv pip install in .venv, with the locked versions
  local command=(pip install --quiet --python .venv --compile-bytecode
    --constraints requirements.lock --build-constraints requirements.lock "$@")
  if ! .venv/bin/uv "${command[@]}" --check --offline >/dev/null 2>&1; then
    hack/uv.sh "${command[@]}"
  fi
}

require_recent_python() {
  if is_recent_python .venv/bin/python; then
    return
  fi
  if ! is_recent_python "$python"; then
    echo "$python is not Python $python_version or newer: install one, for example with" \
      "\"uv python install $python_version\", and add PYTHON=/path/to/it after the make target" >&2
    exit 3
  fi
  rm -rf .venv # an older Python created it
}

install_python_packages() { # install_python_packages [--group GROUP]...
  [ -d .venv ] || echo "setting up .venv with $("$python" --version)"
  uv_install --require-hashes --requirements pyproject.toml --extra plugin --group install "$@"
  # uv always rebuilds a project that is named on the command line. If it is listed in a
  # requirements file instead, uv only rebuilds it after a change.
  echo "--editable ." >"$scratch/project.txt"
  uv_install --no-deps --requirements "$scratch/project.txt"
}

# Skip python-iptables: the linters don't import it, and building it requires a C compiler.
install_for_checks() { # install_for_checks [--group GROUP]...
  echo python-iptables >"$scratch/excluded.txt"
  install_python_packages --excludes "$scratch/excluded.txt" "$@"
}

# Installs the plugin for the current user, outside the checkout. It doesn't use python-iptables.
install_plugin() {
  echo python-iptables >"$scratch/excluded.txt"
  hack/uv.sh tool install --python .venv --excludes "$scratch/excluded.txt" \
    --constraints requirements.lock --build-constraints requirements.lock --reinstall-package onenth \
    '.[plugin]'
}

install_for_all_tests() { # install_for_all_tests [--group GROUP]...
  install_required_packages
  install_optional_packages
  install_conda_packages "${test_programs[@]}"
  unpack_prometheus
  unpack_etcd
  unpack_newest_nft
  unpack_neighbors
  install_python_packages --group test-all "$@"
}

require_recent_python
case "$purpose" in
  run)
    install_required_packages
    install_python_packages
    ;;
  plugin)
    install_required_packages
    install_plugin
    ;;
  lint)
    install_required_packages
    install_conda_packages "${linters[@]}"
    install_for_checks --group lint --group test-all
    ;;
  docs)
    install_required_packages
    uv_install --require-hashes --group install --group docs
    ;;
  test)
    install_required_packages
    install_python_packages --group test
    ;;
  test-all)
    install_for_all_tests
    ;;
  e2e)
    install_for_all_tests
    install_docker
    unpack_kind
    ;;
  failover-report)
    install_for_all_tests
    install_docker
    unpack_kind
    install_conda_packages k6=1
    ;;
  fuzz)
    install_for_all_tests --group fuzz
    ;;
  vm)
    install_for_all_tests --group vm
    install_qemu
    unpack_linux
    ;;
  fresh) # hack/fresh.sh reads the package index settings with the pip in .venv
    install_required_packages
    uv_install --require-hashes --group install
    ;;
  audit)
    install_required_packages
    install_for_checks --group audit
    ;;
  *)
    echo "usage: hack/setup.sh run|plugin|lint|docs|test|test-all|e2e|failover-report|fuzz|vm|fresh|audit" >&2
    exit 2
    ;;
esac
