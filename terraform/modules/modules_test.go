// Package modules tries out the Terraform modules beside it.
package modules

import (
	"context"
	"encoding/base64"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
)

const program = "terraform-provider-aws_v6.0.0"

// TestMain acts as a stub AWS provider if the binary is run under that name.
func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == program {
		options := providerserver.ServeOpts{Address: "registry.terraform.io/hashicorp/aws", ProtocolVersion: 6}
		if err := providerserver.Serve(context.Background(), func() provider.Provider { return stub{} },
			options); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

// TestAWS formats, validates and tests each module with mocks. It does not contact AWS.
func TestAWS(t *testing.T) {
	if testing.Short() {
		t.Skip("it starts terraform many times")
	}
	cli, err := exec.LookPath("terraform")
	if err != nil {
		t.Skip("there is no terraform on this machine: the modules are not tried with it")
	}
	t.Log("the AWS provider is a stub with its schema: real planning is not exercised")
	plugins, own := t.TempDir(), ""
	at := filepath.Join(plugins, "registry.terraform.io/hashicorp/aws/6.0.0", runtime.GOOS+"_"+runtime.GOARCH)
	if own, err = os.Executable(); err == nil {
		err = os.MkdirAll(at, 0o750)
	}
	if err == nil {
		err = os.Symlink(own, filepath.Join(at, program))
	}
	if err != nil {
		t.Fatal(err)
	}
	rc := filepath.Join(plugins, "terraform.rc")
	if err := os.WriteFile(rc, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	copied := t.TempDir() // init writes to the module directories
	if err := os.CopyFS(copied, os.DirFS("..")); err != nil {
		t.Fatal(err)
	}
	env := []string{
		"TF_CLI_CONFIG_FILE=" + rc, "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1", "AWS_EC2_METADATA_DISABLED=true",
	}
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "TF_") {
			env = append(env, v)
		}
	}
	run := func(t *testing.T, folder string, args ...string) string {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), cli, args...)
		cmd.Dir, cmd.Env = filepath.Join(copied, folder), env
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("terraform %s in %s: %v\n%s", strings.Join(args, " "), folder, err, out)
		}
		return string(out)
	}
	run(t, ".", "fmt", "-check", "-recursive", "-diff")
	for _, folder := range []string{
		"modules/aws/bucket", "modules/aws/iam", "modules/aws/brokers", "modules/aws/nlb", "examples/aws",
	} {
		t.Run(folder, func(t *testing.T) {
			run(t, folder, "init", "-plugin-dir="+plugins)
			run(t, folder, "validate")
			if strings.HasPrefix(folder, "modules/") {
				run(t, folder, "test")
			}
		})
	}
	graph := run(t, "examples/aws", "graph")
	for machines, need := range map[string]string{
		"module.brokers.aws_autoscaling_group.this": "module.brokers.aws_vpc_security_group_egress_rule.all",
		"module.brokers.aws_launch_template.this":   "module.iam.aws_iam_role_policy.this",
	} {
		if !strings.Contains(graph, fmt.Sprintf("%q -> %q", machines, need)) {
			t.Errorf("a destroy takes %s from machines that have not ended:\n%s", need, graph)
		}
	}
}

// commands are stubs that record their calls in the file "log". curl, apt-get and aws fail the
// first time.
const commands = `#!/bin/bash
name=${0##*/}
echo "$name $*" >>"$ROOT/log"
case $name in
curl | apt-get | aws) [ -e "$ROOT/$name" ] || { : >"$ROOT/$name"; exit 1; } ;;&
aws) tar -cz -C "$ROOT/secret" broker.pem broker.key ca.pem gossip.keys | base64 ;;
lsblk) printf '/dev/root Amazon Elastic Block Store\n%s Amazon EC2 NVMe Instance Storage\n%s Amazon EC2 NVMe Instance Storage\n' $DISKS ;;
blkid) [ "$1" = --label ] && cat "$ROOT/labelled" 2>/dev/null ;;
mkfs.ext4) echo "${!#}" >"$ROOT/labelled" ;;
mountpoint | getent) exit 1 ;;
esac
`

// programs creates a PATH directory with harmless real tools and stubs for the rest.
func programs(t *testing.T) string {
	t.Helper()
	bin := t.TempDir()
	for _, name := range []string{"bash", "cat", "chmod", "base64", "awk", "mkdir", "tar", "gzip"} {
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

// TestBoot runs the instance's boot script, then repeats the disk setup with the devices reordered.
func TestBoot(t *testing.T) {
	root := t.TempDir()
	boot, err := os.ReadFile("aws/brokers/boot.sh")
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile("../examples/aws/main.tf")
	if err != nil {
		t.Fatal(err)
	}
	_, setup, _ := strings.Cut(string(example), "<<-END\n")
	setup, _, _ = strings.Cut(setup, "END\n")
	script, setup := string(boot),
		strings.NewReplacer("${local.region}", "eu-central-1", "${var.certificates}", "malachi").Replace(setup)
	for _, folder := range []string{
		"/usr/local/sbin", "/etc/systemd/system", "/etc/malachi", "/run", "/var/lib", "/secret",
	} {
		if err := os.MkdirAll(root+folder, 0o750); err != nil {
			t.Fatal(err)
		}
		script, setup = strings.ReplaceAll(script, folder+"/", root+folder+"/"),
			strings.ReplaceAll(setup, folder, root+folder)
	}
	for _, name := range []string{"broker.pem", "broker.key", "ca.pem", "gossip.keys"} {
		if err := os.WriteFile(filepath.Join(root, "secret", name), []byte(name), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	bin := programs(t)
	run := func(disks, text string) string {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "bash", "-c", text)
		cmd.Env = []string{"PATH=" + bin, "ROOT=" + root, "DISKS=" + disks}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		log, err := os.ReadFile(filepath.Join(root, "log"))
		if err != nil {
			t.Fatal(err)
		}
		return string(log)
	}
	encoded := base64.StdEncoding.EncodeToString
	log := run("", fmt.Sprintf("package=https://example.net/malachi.deb\nsetup=%s\nsettings=%s\n%s",
		encoded([]byte(setup)), encoded([]byte("api: x")), script))
	if settings, err := os.ReadFile(root + "/etc/malachi/server.yaml"); err != nil || string(settings) != "api: x" {
		t.Errorf("settings: %q, %v", settings, err)
	}
	if !strings.HasSuffix(log, "systemctl enable --now --no-block malachi.service\n") {
		t.Errorf("no broker after commands that failed once:\n%s", log)
	}
	for _, name := range []string{"broker.pem", "broker.key", "ca.pem", "gossip.keys"} {
		at := filepath.Join(root, "etc/malachi", name)
		if b, err := os.ReadFile(at); err != nil || string(b) != name { //nolint:gosec // a file of this test
			t.Errorf("%s: %q, %v", name, b, err)
		}
		if !strings.Contains(log, at) { // by chown
			t.Errorf("%s stays root's, and the broker cannot read it:\n%s", name, log)
		}
	}
	disk := root + "/usr/local/sbin/malachi-disk"
	run("/dev/nvme1n1 /dev/nvme2n1", disk)
	log = run("/dev/nvme2n1 /dev/nvme1n1", disk)
	if strings.Count(log, "mkfs.ext4") != 1 || strings.Count(log, "mount -o noatime,nodev,nosuid /dev/nvme1n1 ") != 2 {
		t.Errorf("not the same disk after a restart:\n%s", log)
	}
}
