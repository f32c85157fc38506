#!/bin/bash
# Usage: unpack.sh DIRECTORY PACKAGE...
# Unpacks Debian packages, and the dependencies that this machine lacks, into DIRECTORY/usr.
# Installing them would start services and change the host's firewall.
set -euo pipefail
directory=$(realpath -m "$1")
shift
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

{
  printf '%s\n' "$@"
  apt-get install --simulate --no-install-recommends "$@" | awk '$1 == "Inst" { print $2 }'
} | sort -u | xargs apt-get download -qq
for package in *.deb; do dpkg -x "$package" .; done

# On the host, these directories are links into /usr.
for name in bin sbin lib; do
  if [ -d $name ]; then cp -an $name usr/; fi
done
# The installation script of iptables would create these links.
if [ -e usr/sbin/xtables-nft-multi ]; then
  for name in ip{,6}tables{,-save,-restore}; do ln -sf xtables-nft-multi "usr/sbin/$name"; done
fi
rm -rf "${directory:?}/usr"
mkdir -p "$directory"
mv usr "$directory"
