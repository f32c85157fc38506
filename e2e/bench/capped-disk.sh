#!/usr/bin/env bash
# Runs the benchmark on a disk whose write bandwidth is capped, like that of a cloud volume.
#
#   capped-disk.sh BYTES_PER_SECOND BENCHPEERS [ARGUMENT...]
#
# It needs root and the blkio controller of cgroup v1, and makes its own loop device and cgroup.
# The cap does not apply to background writeback, so compare only systems that fsync.
set -euo pipefail
if (($# < 2)) || [[ ! $1 =~ ^[1-9][0-9]*$ ]]; then
  echo "usage: $0 BYTES_PER_SECOND BENCHPEERS [ARGUMENT...]" >&2
  exit 2
fi
if [ ! -w /sys/fs/cgroup/blkio ]; then
  echo "$0: cannot cap the disk: run as root, on a host that mounts /sys/fs/cgroup/blkio" >&2
  exit 1
fi

dir=$(mktemp -d)
group=/sys/fs/cgroup/blkio/benchpeers-$$
device=
trap 'set +e; umount "$dir/disk"; losetup -d "$device"; rmdir "$group"; rm -rf "$dir"' EXIT
mkdir "$dir/disk" "$group"
truncate -s 16G "$dir/image"
device=$(losetup --find --show --direct-io=on "$dir/image")
mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$device"
mount "$device" "$dir/disk"
echo "$(cat "/sys/block/${device##*/}/dev") $1" >"$group/blkio.throttle.write_bps_device"
(
  echo "$BASHPID" >"$group/cgroup.procs"
  exec "$2" -dir "$dir/disk" "${@:3}"
) &
trap 'kill $!; wait $!' INT TERM HUP # the disk cannot be unmounted while the benchmark runs
wait $!
