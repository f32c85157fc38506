# shellcheck shell=bash
# Runs before boot.sh if Terraform has uploaded the package. It starts the status reports, fetches
# the package, and sets the variable package. main.tf prepends the variables.
set -euo pipefail
: "${region:?}" "${bucket:?}" "${package_key:?}" "${package_sha256:?}" "${slot:?}"

cat >/usr/local/sbin/malachi-report <<'END'
#!/bin/bash
# Usage: malachi-report REGION URL
set -euo pipefail
describe() {
  printf '%s ' "$(date -u +%FT%TZ)"
  if systemctl is-active --quiet malachi.service; then # the broker has told systemd that it is ready
    echo ready
  elif systemctl is-enabled --quiet malachi.service; then
    echo "The broker is not ready. Its log ends with:"
    journalctl --identifier malachi --lines 5 --output cat | cut -c 1-500
  else
    echo "The first boot has not finished. Its log ends with:"
    tail -n 5 /var/log/cloud-init-output.log | cut -c 1-500
  fi
}
describe | aws --region "$1" s3 cp --only-show-errors --content-type text/plain - "$2"
END
chmod 755 /usr/local/sbin/malachi-report
cat >/etc/systemd/system/malachi-report.service <<END
[Unit]
Description=Report Malachi's status to Terraform

[Service]
Type=oneshot
ExecStart=/usr/local/sbin/malachi-report $region s3://$bucket/status/$slot
TimeoutStartSec=50s
END
cat >/etc/systemd/system/malachi-report.timer <<'END'
[Unit]
Description=Report Malachi's status to Terraform every minute

[Timer]
OnCalendar=minutely

[Install]
WantedBy=timers.target
END
systemctl daemon-reload
systemctl enable --now malachi-report.timer

fetch_package() {
  if ! command -v aws >/dev/null; then
    apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y awscli || return
  fi
  aws --region "$region" s3 cp --only-show-errors "s3://$bucket/$package_key" /var/cache/malachi.deb &&
    sha256sum --check --quiet <<<"$package_sha256  /var/cache/malachi.deb"
}
until fetch_package; do sleep 10; done
# shellcheck disable=SC2034 # boot.sh reads it
package=file:///var/cache/malachi.deb
