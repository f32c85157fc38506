#!/bin/sh
# Runs before a removal or upgrade. An upgrade (dpkg: "upgrade", rpm: 1) leaves the broker running.
set -e
case "$1" in
remove | 0)
	if [ -d /run/systemd/system ]; then
		systemctl stop 'malachi-mirror@*.service'
		systemctl disable malachi-mirror@.service # all instances
		systemctl disable --now malachi.service
	fi
	;;
esac
