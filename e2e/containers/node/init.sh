#!/bin/bash
# Process 1 of the node's namespaces: isolates their files, sysctls and network from the host's.
# It runs in the node's directory. The argument is the directory of the unpacked Debian packages.
set -euo pipefail
if [ $$ != 1 ]; then
  echo "$0 runs only through node.sh" >&2
  exit 2
fi
hostname node

# Whatever the daemons write goes to memory or to the node's directory.
mkdir -p lib log tmp etc/{upper,work}
mount -t tmpfs tmpfs /run
mount -t overlay overlay -o "lowerdir=$1/usr:/usr" /usr
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$PWD/etc/upper,workdir=$PWD/etc/work" /etc
mount --bind lib /var/lib
mount --bind log /var/log
mount --bind /dev/null /dev/kmsg
rm -rf /etc/{cni,docker,hosts,resolv.conf}
echo 'nameserver 10.88.0.1' >/etc/resolv.conf
printf '127.0.0.1 localhost\n192.0.2.1 node\n' >/etc/hosts

# In the cgroup namespace, the roots of these mounts are the node's own cgroups.
umount -R /sys
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
while IFS=: read -r _ controller _; do
  [ -n "$controller" ] || continue
  mount --mkdir -t cgroup -o "${controller/name=/none,name=}" cgroup "/sys/fs/cgroup/${controller#name=}"
done </proc/self/cgroup

# Only the sysctls of the network namespace stay writable.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
# The kubelet requires these values, so it sees plain files in their place.
for sysctl in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1; do
  file=$(mktemp -p /run)
  echo "${sysctl#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${sysctl%=*}"
done
# The mounts are already private, so this shares them only with containers.
mount --make-rshared /

# The node's only link leads to the namespace "outside". Neither has a default route.
ip link set lo up
ip netns add outside
ip link add wan up type veth peer eth0 netns outside
ip address add 192.0.2.1/24 dev wan
ip -n outside link set lo up
ip -n outside link set eth0 up
ip -n outside address add 192.0.2.2/24 dev eth0

touch /run/malachi-node isolated
# Reaps orphans, and ends a node that was forgotten.
sleep 3h &
wait $!
