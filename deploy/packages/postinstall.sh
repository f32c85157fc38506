#!/bin/sh
# Runs after an install or upgrade. It does not restart the broker, so that upgrades can roll.
set -e
if ! getent passwd malachi >/dev/null; then
	useradd --system --user-group --home-dir /var/lib/malachi --no-create-home --shell /usr/sbin/nologin malachi
fi
if ! getent passwd malachi-mirror >/dev/null; then
	useradd --system --user-group --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin malachi-mirror
fi
if [ ! -d /var/lib/malachi ]; then
	install -d -o malachi -g malachi -m 0750 /var/lib/malachi
	echo 'malachi: before the first start, set admin_keys in /etc/malachi/server.yaml to the output of'
	echo '"malachi key new admin.key". Otherwise every client can read and delete every topic.'
fi
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
fi
