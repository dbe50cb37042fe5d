#!/bin/sh
# runc for machines without CAP_SYS_RESOURCE, such as some virtual machines. Docker requests all
# capabilities for --privileged, and runc fails if it lacks one of them.
set -eu
option=
for argument; do
  case "$option" in
    --bundle) sed -i 's/"CAP_SYS_RESOURCE",//g' "$argument/config.json" ;;
    --process) sed -i 's/"CAP_SYS_RESOURCE",//g' "$argument" ;;
  esac
  option="$argument"
done
exec runc "$@"
