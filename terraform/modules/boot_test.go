package modules

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// commands are stubs that record their calls in the file "log". curl, apt-get and aws fail the
// first time.
const commands = `#!/bin/bash
name=${0##*/}
echo "$name $*" >>"$ROOT/log"
case $name in
curl | apt-get | aws) [ -e "$ROOT/$name" ] || { : >"$ROOT/$name"; exit 1; } ;;&
aws) tar -cz -C "$ROOT/secret" . | base64 ;;
lsblk) printf '/dev/root Amazon Elastic Block Store\n%s Amazon EC2 NVMe Instance Storage\n%s Amazon EC2 NVMe Instance Storage\n' $DISKS ;;
blkid) [ "$1" = --label ] && cat "$ROOT/labelled" 2>/dev/null ;;
mkfs.ext4) echo "${!#}" >"$ROOT/labelled" ;;
sleep) [ "$(awk '/^sleep/ {n++} END {print n}' "$ROOT/log")" -lt 10 ] ;; # ends endless retries
mountpoint | getent) exit 1 ;;
esac
`

// programs creates a PATH directory with malachi, harmless real tools, and stubs for the rest.
func programs(t *testing.T) string {
	t.Helper()
	bin := t.TempDir()
	for _, name := range []string{
		testhost.Binary(t), "bash", "cat", "chmod", "base64", "awk", "mkdir", "tar", "gzip", "mktemp", "rm", "mv", "cmp",
	} {
		at, err := exec.LookPath(name)
		if err == nil {
			err = os.Symlink(at, filepath.Join(bin, filepath.Base(name)))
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
	cmd.Env = append(env, "PATH="+i.bin, "ROOT="+i.root, "AWS_EC2_METADATA_DISABLED=true")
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

// secret holds the contents of the secret's files by name.
type secret map[string][]byte

// newSecret returns a gossip key, and a self-signed certificate for a host name.
func newSecret(t *testing.T, host string) secret {
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	check(t, err)
	template := &x509.Certificate{DNSNames: []string{host}, NotAfter: time.Now().AddDate(1, 0, 0)}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	check(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	check(t, err)
	cert = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})
	key = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	return secret{
		"ca.pem": cert, "broker.pem": cert, "client-ca.pem": cert, "public.pem": cert,
		"broker.key": key, "public.key": key,
		"gossip.keys": base64.StdEncoding.AppendEncode(nil, public),
	}
}

func (i instance) putSecret(s secret) {
	i.Helper()
	dir := filepath.Join(i.root, "secret")
	check(i.T, errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700)))
	for name, text := range s {
		if text != nil {
			check(i.T, os.WriteFile(filepath.Join(dir, name), text, 0o600))
		}
	}
}

func (i instance) wantSecret(s secret) {
	i.Helper()
	for name, want := range s {
		if got := i.read("etc/malachi/" + name); got != string(want) {
			i.Errorf("%s: %q, want %q", name, got, want)
		}
	}
}

// settings is the broker's configuration, with ROOT for the instance's directory.
const settings = `
data: ROOT/var/lib/malachi/data
bootstrap: true
advertise: localhost
tls_cert: ROOT/etc/malachi/broker.pem
tls_key: ROOT/etc/malachi/broker.key
tls_ca: ROOT/etc/malachi/ca.pem
tls_client_ca: ROOT/etc/malachi/client-ca.pem
tls_public_cert: ROOT/etc/malachi/public.pem
tls_public_key: ROOT/etc/malachi/public.key
gossip_keys: ROOT/etc/malachi/gossip.keys
`

// boot runs the boot script with the example's refresh commands, and returns the stubs' calls.
func boot(t *testing.T, bin string) (instance, string) {
	t.Helper()
	i := instance{t, t.TempDir(), bin}
	var moves []string
	for _, dir := range []string{
		"/usr/local/sbin/", "/etc/systemd/system/", "/etc/malachi/", "/run/", "/var/lib/",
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
	first := newSecret(t, "localhost")
	i.putSecret(first)
	log, err := i.run(load("aws/brokers/boot.sh"), "package=https://example.net/malachi.deb", "slot=a-0",
		"settings="+encode(strings.ReplaceAll(settings, "ROOT", i.root)),
		"setup="+encode(`echo once >>"$ROOT/setup"`),
		"refresh="+encode("region=eu-central-1 secret=malachi\n"+load("../examples/aws/certificates.sh")))
	check(t, err)
	i.wantSecret(first)
	return i, log
}

func TestInstanceScripts(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	bin := programs(t)
	t.Run("the broker starts despite early failures", func(t *testing.T) { checkFirstBoot(t, bin) })
	t.Run("the disk is found after devices are reordered", func(t *testing.T) { checkReorderedDisks(t, bin) })
	t.Run("certificates are renewed", func(t *testing.T) { checkRenewal(t, bin) })
	t.Run("the secret replaces no script or setting", func(t *testing.T) { checkOwnFiles(t, bin) })
	t.Run("an invalid secret changes nothing", func(t *testing.T) { checkInvalidSecrets(t, bin) })
}

func checkFirstBoot(t *testing.T, bin string) {
	i, log := boot(t, bin)
	if got := i.read("etc/malachi/server.yaml"); got != strings.ReplaceAll(settings, "ROOT", i.root)+"slot: \"a-0\"\n" {
		t.Errorf("settings: %q", got)
	}
	if before, _, _ := strings.Cut(log, "\naws "); !strings.Contains(before, "--now malachi-disk.service") {
		t.Errorf("the configuration is checked before the data disk is mounted:\n%s", log)
	}
	for _, call := range []string{
		"chown malachi: ca.pem broker.key broker.pem gossip.keys ./client-ca.pem ./public.key ./public.pem\n",
		" malachi-refresh.timer\n",
		"systemctl enable --now --no-block malachi.service\n",
	} {
		if !strings.Contains(log, call) {
			t.Errorf("no %q in:\n%s", call, log)
		}
	}
}

func checkReorderedDisks(t *testing.T, bin string) {
	i, _ := boot(t, bin)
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

func checkRenewal(t *testing.T, bin string) {
	i, _ := boot(t, bin)
	_, refresh, _ := strings.Cut(i.read("etc/systemd/system/malachi-refresh.service"), "ExecStart=")
	refresh, _, _ = strings.Cut(refresh, "\n")
	renewed := newSecret(t, "localhost")
	i.putSecret(renewed)
	log, err := i.run(refresh)
	check(t, err)
	i.wantSecret(renewed)
	if strings.Contains(log, "systemctl") {
		t.Errorf("a refresh could start a broker that was stopped:\n%s", log)
	}
	if got := i.read("setup"); got != "once\n" {
		t.Errorf("setup ran again: %q", got)
	}
}

func checkOwnFiles(t *testing.T, bin string) {
	i, _ := boot(t, bin)
	stored := newSecret(t, "localhost")
	delete(stored, "client-ca.pem") // the installed one stays
	want := maps.Clone(stored)
	for _, name := range []string{"server.yaml", "refresh.sh"} {
		stored[name] = []byte("# another file\n")
		want[name] = []byte(i.read("etc/malachi/" + name))
	}
	i.putSecret(stored)
	_, err := i.run(i.root + "/usr/local/sbin/malachi-refresh")
	check(t, err)
	i.wantSecret(want)
}

// A running broker would ignore these files, but could not start again with them.
func checkInvalidSecrets(t *testing.T, bin string) {
	i, _ := boot(t, bin)
	refresh, valid, other := i.root+"/usr/local/sbin/malachi-refresh", newSecret(t, "localhost"), newSecret(t, "other")
	i.putSecret(valid)
	_, err := i.run(refresh)
	check(t, err)
	for _, c := range []struct {
		name, file string // the error must name the file
		change     secret
	}{
		{"missing key", "broker.key", secret{"broker.key": nil}},
		{"mismatched key", "broker.key", secret{"broker.key": other["broker.key"]}},
		{"truncated certificate", "broker.pem", secret{"broker.pem": valid["broker.pem"][:100]}},
		{"another CA", "ca.pem", secret{"ca.pem": other["ca.pem"]}},
		{"another host", "broker.pem", other},
		{"truncated client CA", "client-ca.pem", secret{"client-ca.pem": valid["client-ca.pem"][:100]}},
		{"mismatched public key", "public.key", secret{"public.key": other["public.key"]}},
		{"no gossip key", "gossip.keys", secret{"gossip.keys": {}}},
	} {
		invalid := maps.Clone(valid)
		maps.Copy(invalid, c.change)
		i.putSecret(invalid)
		if _, err := i.run(refresh); err == nil || !strings.Contains(err.Error(), c.file) {
			t.Errorf("%s: %v, want an error about %s", c.name, err, c.file)
		}
		i.wantSecret(valid)
	}
}
