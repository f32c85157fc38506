# Tests the package life cycle: install, start, crash, restart, invalid configuration and removal.
set -ex
export DEBIAN_FRONTEND=noninteractive
dpkg -i /malachi.deb
systemctl enable --now malachi # returns once the broker is ready
malachi topic create orders
echo hello | malachi produce orders
kill -9 "$(systemctl show -p MainPID --value malachi)"
until malachi consume orders --exit-at-end | grep hello; do sleep 0.2; done # systemd starts it again
systemctl restart malachi
malachi consume orders --exit-at-end | grep hello
systemctl stop malachi
systemctl show -p Result malachi | grep success
echo 'no_such_key: 1' >>/etc/malachi/server.yaml
if systemctl start malachi; then exit 1; fi
journalctl -u malachi | grep 'no_such_key: no such key'
sed -i '$d' /etc/malachi/server.yaml
systemctl start malachi
dpkg -i /malachi.deb # again, as an upgrade: the broker keeps running
systemctl is-active malachi
dpkg -r malachi
if systemctl is-active malachi; then exit 1; fi
test -e /var/lib/malachi/LOCK
if command -v rpm; then # reuses the data directory
	rpm -i --nodeps /malachi.rpm
	systemctl enable --now malachi
	malachi consume orders --exit-at-end | grep hello
	rpm -U --force --nodeps /malachi.rpm
	systemctl is-active malachi
	rpm -e malachi
	if systemctl is-active malachi; then exit 1; fi
	test -e /var/lib/malachi/LOCK
fi
echo all is well
