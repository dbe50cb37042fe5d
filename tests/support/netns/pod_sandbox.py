"""Run a command with the privileges and the view of the sysctls that the agent has in its pod."""

from pathlib import Path

#: Where the chart mounts the node's /proc/sys/net.
SYSCTL_MOUNT = "/host/proc/sys/net"

#: Builds a copy of the root directory in ``$1``, so that no mount point is left on this machine.
_SCRIPT = """
root=$1 mount_point=$2
shift 2
mount -t tmpfs root "$root"
for path in /*; do
  if [ -L "$path" ]; then
    cp -P "$path" "$root"
  elif [ -d "$path" ] && [ "$path" != /host ]; then
    mkdir "$root$path"
    mount --no-canonicalize --rbind "$path" "$root$path"
  fi
done
if [ -n "$mount_point" ]; then
  mkdir -p "$root$mount_point"
  mount --rbind /proc/sys/net "$root$mount_point"
fi
mount --rbind /proc/sys "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount -o remount,bind,ro "$root/sys"
exec unshare --root="$root" --wd="$PWD" \
  setpriv --no-new-privs --bounding-set=-all,+net_admin,+net_raw "$@"
"""


def pod_prefix(directory: Path, *, mounts_sysctls: bool = True) -> list[str]:
    """Return an argv prefix that leaves only NET_ADMIN and NET_RAW, and a read-only /proc/sys.

    Args:
        directory: A directory for temporary files.
        mounts_sysctls: The chart's ``sysctls.enabled``.
    """
    root = directory / "pod-root"
    root.mkdir(exist_ok=True)
    mount_point = SYSCTL_MOUNT if mounts_sysctls else ""
    return ["unshare", "--mount", "sh", "-ec", _SCRIPT, "sh", str(root), mount_point]
