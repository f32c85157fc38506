# shellcheck shell=sh
# Tests the package life cycle: install, start, crash, restart, invalid configuration, upgrade and
# removal, of a broker and of a copier.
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

show_copier() { systemctl show -p "$1" --value malachi-mirror@east; }

# Usage: await_copier OLD-PID
await_copier() {
	set +x
	until [ "$(show_copier MainPID)" != "$1" ] && curl --fail --silent --noproxy '*' http://127.0.0.1:4051/livez; do
		if systemctl is-failed --quiet malachi-mirror@east; then exit 1; fi
		sleep 0.1
	done
	set -x
}

# The copier's source is down, so it waits.
check_copier() {
	dir=/etc/malachi/mirror/east
	install -d -g malachi-mirror -m 750 $dir
	echo bootstrap.servers=127.0.0.1:9092 >$dir/source.properties
	printf '%s\n' 'TOPICS=copied*' 'OPTIONS=--metrics 127.0.0.1:4051' >$dir/environment
	systemctl enable --now malachi-mirror@east
	await_copier 0
	pid=$(show_copier MainPID)
	kill -s SEGV "$pid"
	await_copier "$pid"
	if runuser -u malachi-mirror -- ls /var/lib/malachi; then exit 1; fi
	if runuser -u malachi -- cat $dir/source.properties; then exit 1; fi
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
check_copier
dpkg -r malachi
if systemctl is-active malachi-mirror@east; then exit 1; fi
test ! -L /etc/systemd/system/multi-user.target.wants/malachi-mirror@east.service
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
