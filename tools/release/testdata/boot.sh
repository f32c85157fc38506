#!/bin/bash
# Boots a temporary copy of this Debian host under systemd and runs service.sh in it. Requires root,
# a private mount namespace, a .deb, an .rpm and an empty directory for the output.
set -eu
here=$(dirname "$(realpath "$0")") deb=$(realpath "$1") rpm=$(realpath "$2") folder=$(realpath "$3")
layers=$(mktemp -d)
mount -t tmpfs tmpfs "$layers"
mkdir "$layers"/{upper,work,root}
mount -t overlay overlay -o "lowerdir=/,upperdir=$layers/upper,workdir=$layers/work" "$layers/root"
cd "$layers/root"
rm -f etc/systemd/system/*.wants/*
mkdir -p etc/systemd/system/multi-user.target.wants
cp "$deb" malachi.deb
cp "$rpm" malachi.rpm
cp "$here/service.sh" service.sh
ln -s ../try.service etc/systemd/system/multi-user.target.wants/
cat >etc/systemd/system/try.service <<'END'
[Unit]
After=multi-user.target
[Service]
Type=oneshot
TimeoutStartSec=2min
ExecStart=/bin/bash -c "bash /service.sh >/printed 2>&1; journalctl -u malachi --no-pager >/journal; systemctl poweroff"
END
timeout 150 systemd-nspawn --directory . --private-network --register=no --keep-unit --boot --machine=malachi </dev/null >"$folder/boot" 2>&1 || true
cp printed "$folder"
grep -v 0x journal >"$folder/journal" # without stack traces
