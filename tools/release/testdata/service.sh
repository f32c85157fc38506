# shellcheck shell=sh
# Tests the package life cycle: install, start, crash, restart, invalid configuration, upgrade and
# removal.
set -ex
export DEBIAN_FRONTEND=noninteractive
show() { systemctl show -p "$1" --value malachi; }

# Usage: await_restart OLD-PID
await_restart() {
	set +x
	while [ "$(show MainPID)" = "$1" ] || [ "$(show ActiveState)" != active ]; do
		if systemctl is-failed --quiet malachi; then exit 1; fi
		sleep 0.1
	done
	set -x
	malachi consume orders --exit-at-end | grep hello
}

# Runs an upgrade command, and then needrestart in the automatic mode that Ubuntu uses after apt.
upgrade() {
	pid=$(show MainPID)
	"$@"
	if command -v needrestart; then
		needrestart -b -l | grep 'NEEDRESTART-SVC: malachi.service' # it sees the replaced binary
		needrestart -r a -l
	fi
	test "$(show MainPID)" = "$pid"
}

dpkg -i /malachi.deb
systemctl enable --now malachi # returns once the broker is ready
malachi topic create orders
echo hello | malachi produce orders
for signal in KILL QUIT SEGV; do # the Go runtime treats the last one as a fatal error
	pid=$(show MainPID)
	kill -s $signal "$pid"
	await_restart "$pid"
done
pid=$(show MainPID)
runuser -u malachi -- prlimit --pid "$pid" --fsize=1000 # a failed write to the Raft log panics
timeout 1 malachi policy create unwritable || true
await_restart "$pid"
journalctl -u malachi | grep 'panic: '
test "$(journalctl -u malachi | grep -c 'status=6/ABRT')" = 3
test -z "$(find /etc/malachi /var/lib/malachi -name 'core*')"
systemctl restart malachi
malachi consume orders --exit-at-end | grep hello
systemctl stop malachi
test "$(show Result)" = success
echo 'no_such_key: 1' >>/etc/malachi/server.yaml
if systemctl start malachi; then exit 1; fi
test "$(show SubState) $(show ExecMainStatus)" = 'failed 2' # not auto-restart
journalctl -u malachi | grep 'no_such_key: no such key'
sed -i '$d' /etc/malachi/server.yaml
systemctl start malachi
upgrade dpkg -i /malachi.deb
dpkg -r malachi
if systemctl is-active malachi; then exit 1; fi
test -e /var/lib/malachi/LOCK
if command -v rpm; then # reuses the data directory
	rm /etc/needrestart/conf.d/malachi.conf # dpkg keeps it
	rpm -i --nodeps /malachi.rpm
	systemctl enable --now malachi
	malachi consume orders --exit-at-end | grep hello
	upgrade rpm -U --force --nodeps /malachi.rpm
	rpm -e malachi
	if systemctl is-active malachi; then exit 1; fi
	test -e /var/lib/malachi/LOCK
fi
echo all is well
