#!/bin/sh
# Runs a command as root of a new user namespace, where an ordinary user can create network
# namespaces and program their rules. The command gets no privileges on the host, and no network.
# If the caller is root or user namespaces are unavailable, the command runs as it is.
#
# Usage: hack/userns.sh COMMAND [ARGUMENT...]
set -eu
PATH="$PATH:/usr/sbin:/sbin"
options="--user --map-root-user --net --mount"
# "ip netns" keeps its namespaces in /run.
setup='mount --types tmpfs tmpfs /run && ip link set lo up'

# On Ubuntu 24.04, AppArmor lets a user create the namespace, but not do anything in it.
# shellcheck disable=SC2086 # $options holds several words
if [ "$(id -u)" -ne 0 ] && unshare $options sh -c "$setup && ip netns add probe" 2>/dev/null; then
  # pytest names its temporary directory after the user, and can't write to root's.
  LOGNAME="$(id -u)"
  export LOGNAME
  exec unshare $options sh -c "$setup"' && exec "$@"' sh "$@"
fi
exec "$@"
