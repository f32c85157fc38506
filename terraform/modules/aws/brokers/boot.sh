# shellcheck shell=bash
# The first boot of an instance. main.tf prepends the variables, all but package and slot in
# base64.
set -euo pipefail
: "${package:?}" "${slot:?}" "${settings:?}" "${setup?}" "${refresh?}"

# Stopping an instance wipes its local disk, so check it at every boot, before the broker starts.
cat >/usr/local/sbin/malachi-disk <<'END'
#!/bin/bash
set -euo pipefail
mountpoint -q /var/lib/malachi && exit
# Device order can change on reboot, so find the data disk by its label.
if ! disk=$(blkid --label malachi); then
  disk=$(lsblk --nodeps --noheadings --paths --output NAME,MODEL | awk '/Instance Storage/ && !disk {disk = $1} END {print disk}')
  [ -n "$disk" ] || { echo "this machine has no local NVMe disk: use another instance type" >&2; exit 1; }
  blkid "$disk" >/dev/null || mkfs.ext4 -q -E nodiscard -L malachi "$disk"
fi
mkdir -p /var/lib/malachi
mount -o noatime,nodev,nosuid "$disk" /var/lib/malachi
if getent passwd malachi >/dev/null; then
  install -d -o malachi -g malachi -m 0750 /var/lib/malachi /var/lib/malachi/data
fi
END
chmod 755 /usr/local/sbin/malachi-disk
cat >/etc/systemd/system/malachi-disk.service <<'END'
[Unit]
Description=Local disk for Malachi
Before=malachi.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/local/sbin/malachi-disk

[Install]
RequiredBy=malachi.service
END

# A broker that refused its certificates (exit code 2 or 3) is restarted until valid ones arrive.
# That is left to systemd, so that `systemctl stop` ends the attempts.
mkdir -p /etc/systemd/system/malachi.service.d
cat >/etc/systemd/system/malachi.service.d/certificates.conf <<'END'
[Service]
RestartPreventExitStatus=
RestartPreventExitStatus=78
END

# A running broker reloads its certificates.
cat >/usr/local/sbin/malachi-refresh <<'END'
#!/bin/bash
set -euo pipefail
bash -euo pipefail /etc/malachi/refresh.sh
END
chmod 755 /usr/local/sbin/malachi-refresh
cat >/etc/systemd/system/malachi-refresh.service <<'END'
[Unit]
Description=Fetch Malachi's certificates
Wants=network-online.target
After=network-online.target

[Service]
Type=oneshot
ExecStart=/usr/local/sbin/malachi-refresh
# A command that hangs would block all later runs.
TimeoutStartSec=4min
END
cat >/etc/systemd/system/malachi-refresh.timer <<'END'
[Unit]
Description=Fetch Malachi's certificates every five minutes

[Timer]
OnCalendar=*:0/5

[Install]
WantedBy=timers.target
END

# Retries a command. After boot, apt may be locked, and permissions and secrets may be pending.
export DEBIAN_FRONTEND=noninteractive
patiently() {
  until "$@"; do sleep 10; done
}
patiently curl -fsSL -o /run/malachi.deb "$package"
patiently apt-get install -y /run/malachi.deb
base64 -d <<<"$settings" >/etc/malachi/server.yaml
base64 -d <<<"$setup" >/run/malachi-setup
patiently bash -euo pipefail /run/malachi-setup
systemctl daemon-reload
systemctl enable --now malachi-disk.service # refresh may check the data directory
printf 'slot: "%s"\n' "$slot" >>/etc/malachi/server.yaml
(umask 077 && base64 -d <<<"$refresh" >/etc/malachi/refresh.sh)
patiently bash -euo pipefail /etc/malachi/refresh.sh
systemctl enable --now malachi-refresh.timer
systemctl enable --now --no-block malachi.service
