package modules

import (
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// commands are stubs that record their calls in the file "log". curl, apt-get and aws fail the
// first time. The broker has failed if STATUS holds an exit code.
const commands = `#!/bin/bash
name=${0##*/}
echo "$name $*" >>"$ROOT/log"
case $name in
curl | apt-get | aws) [ -e "$ROOT/$name" ] || { : >"$ROOT/$name"; exit 1; } ;;&
aws) tar -cz -C "$ROOT/secret" . | base64 ;;
lsblk) printf '/dev/root Amazon Elastic Block Store\n%s Amazon EC2 NVMe Instance Storage\n%s Amazon EC2 NVMe Instance Storage\n' $DISKS ;;
blkid) [ "$1" = --label ] && cat "$ROOT/labelled" 2>/dev/null ;;
mkfs.ext4) echo "${!#}" >"$ROOT/labelled" ;;
mountpoint | getent) exit 1 ;;
systemctl) case $1 in is-failed) [ -n "$STATUS" ] ;; show) echo "$STATUS" ;; esac ;;
esac
`

// programs creates a PATH directory with harmless real tools and stubs for the rest.
func programs(t *testing.T) string {
	t.Helper()
	bin := t.TempDir()
	for _, name := range []string{
		"bash", "cat", "chmod", "base64", "awk", "mkdir", "tar", "gzip", "mktemp", "rm", "mv", "cmp",
	} {
		at, err := exec.LookPath(name)
		if err == nil {
			err = os.Symlink(at, filepath.Join(bin, name))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{
		"curl", "apt-get", "sleep", "systemctl", "aws", "chown", "lsblk", "blkid", "mkfs.ext4", "mount", "mountpoint",
		"getent",
	} {
		if err := os.WriteFile(
			filepath.Join(bin, name),
			[]byte(commands),
			0o700,
		); err != nil { //nolint:gosec // it is a program
			t.Fatal(err)
		}
	}
	return bin
}

var secretFiles = []string{"broker.pem", "broker.key", "ca.pem", "gossip.keys"}

// instance is a directory that stands for the file system of an EC2 instance.
type instance struct {
	*testing.T
	root, bin string
}

// run runs a script, and returns the calls of the stubs.
func (i instance) run(script string, env ...string) (string, error) {
	i.Helper()
	log := filepath.Join(i.root, "log")
	check(i.T, os.WriteFile(log, nil, 0o600))
	cmd := exec.CommandContext(i.Context(), "bash", "-c", script)
	cmd.Env = append(env, "PATH="+i.bin, "ROOT="+i.root)
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return i.read("log"), err
}

func (i instance) read(name string) string {
	i.Helper()
	text, err := os.ReadFile(filepath.Join(i.root, name))
	check(i.T, err)
	return string(text)
}

func (i instance) putSecret(version string) {
	i.Helper()
	for _, name := range secretFiles {
		check(i.T, os.WriteFile(filepath.Join(i.root, "secret", name), []byte(name+version), 0o600))
	}
}

func (i instance) wantSecret(version string) {
	i.Helper()
	for _, name := range secretFiles {
		if got := i.read("etc/malachi/" + name); got != name+version {
			i.Errorf("%s: %q, want version %s", name, got, version)
		}
	}
}

// boot runs the boot script with the example's refresh commands, and returns the stubs' calls.
func boot(t *testing.T) (instance, string) {
	t.Helper()
	i := instance{t, t.TempDir(), programs(t)}
	var moves []string
	for _, dir := range []string{
		"/usr/local/sbin/", "/etc/systemd/system/", "/etc/malachi/", "/run/", "/var/lib/", "/secret/",
	} {
		check(t, os.MkdirAll(i.root+dir, 0o750))
		moves = append(moves, dir, i.root+dir)
	}
	load := func(name string) string {
		text, err := os.ReadFile(name)
		check(t, err)
		return strings.NewReplacer(moves...).Replace(string(text))
	}
	encode := func(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }
	i.putSecret("1")
	log, err := i.run(load("aws/brokers/boot.sh"), "package=https://example.net/malachi.deb",
		"settings="+encode("api: x"), "setup="+encode(`echo once >>"$ROOT/setup"`),
		"refresh="+encode("region=eu-central-1 secret=malachi\n"+load("../examples/aws/certificates.sh")))
	check(t, err)
	return i, log
}

func TestBootStartsBrokerDespiteEarlyFailures(t *testing.T) {
	i, log := boot(t)
	if got := i.read("etc/malachi/server.yaml"); got != "api: x" {
		t.Errorf("settings: %q", got)
	}
	i.wantSecret("1")
	for _, call := range []string{
		"chown malachi: ca.pem broker.key broker.pem gossip.keys\n", " malachi-refresh.timer\n",
		"systemctl enable --now --no-block malachi.service\n",
	} {
		if !strings.Contains(log, call) {
			t.Errorf("no %q in:\n%s", call, log)
		}
	}
}

func TestDiskIsFoundAfterDevicesAreReordered(t *testing.T) {
	i, _ := boot(t)
	var log string
	for _, disks := range []string{"/dev/nvme1n1 /dev/nvme2n1", "/dev/nvme2n1 /dev/nvme1n1"} {
		calls, err := i.run(i.root+"/usr/local/sbin/malachi-disk", "DISKS="+disks)
		check(t, err)
		log += calls
	}
	if strings.Count(log, "mkfs.ext4") != 1 || strings.Count(log, "mount -o noatime,nodev,nosuid /dev/nvme1n1 ") != 2 {
		t.Errorf("not the same disk after a restart:\n%s", log)
	}
}

func TestRefreshRenewsCertificates(t *testing.T) {
	i, _ := boot(t)
	_, refresh, _ := strings.Cut(i.read("etc/systemd/system/malachi-refresh.service"), "ExecStart=")
	refresh, _, _ = strings.Cut(refresh, "\n")
	for status, starts := range map[string]bool{"": false, "2": true, "3": true, "78": false} {
		i.putSecret(status)
		log, err := i.run(refresh, "STATUS="+status)
		check(t, err)
		i.wantSecret(status)
		if strings.Contains(log, "systemctl start") != starts {
			t.Errorf("after exit code %q, want a start: %v:\n%s", status, starts, log)
		}
	}
	before := i.read("etc/malachi/ca.pem")
	i.putSecret("incomplete")
	check(t, os.Remove(filepath.Join(i.root, "secret/broker.key")))
	if _, err := i.run(refresh); err == nil {
		t.Error("an incomplete secret was accepted")
	}
	i.wantSecret(strings.TrimPrefix(before, "ca.pem"))
	if got := i.read("setup"); got != "once\n" {
		t.Errorf("setup ran again: %q", got)
	}
}
