#!/bin/sh
# Keep the data directory and the users: removing a package must not delete records.
set -e
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
fi
