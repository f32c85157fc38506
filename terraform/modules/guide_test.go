package modules

import (
	"encoding/base64"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// readBlocks returns the code blocks of one language below a heading of the Terraform guides.
func readBlocks(t *testing.T, heading, language string) string {
	t.Helper()
	guides := testguide.Read(t, "../../docs/terraform.md", "../../docs/deploy/aws.md")
	return guides.Section(heading).Language(language).Join(t)
}

func (w workspace) tryShell(script string) (string, error) {
	return testguide.Shell{Dir: w.dir, Env: w.env}.Run(script)
}

func (w workspace) shell(script string) string {
	w.Helper()
	out, err := w.tryShell(script)
	if err != nil {
		w.Fatal(err)
	}
	return out
}

func (w workspace) with(env ...string) workspace {
	w.env = slices.Concat(w.env, env)
	return w
}

// startBroker returns the URL of a broker with a bucket. The emulator boots no instances.
func startBroker(t *testing.T) string {
	cluster := testcluster.NewProcesses(t, 1, testhost.Binary(t))
	cluster.Brokers[0].Bucket = "dir:" + t.TempDir()
	cluster.Start()
	return cluster.Brokers[0].URL()
}

func TestGuideInstallsTheProviderBesideAWS(t *testing.T) {
	t.Parallel()
	w := workspace{t, startEmulator(t, "."), t.TempDir()}.with("TF_REATTACH_PROVIDERS=")
	testhost.DependOn(t, "../provider", "../../Makefile")
	home := w.shell(`printf %s "$HOME"`)
	installation := testguide.Read(t, "../../docs/terraform.md").Section("Installing the provider").Language("sh")
	// The go command keeps its own directories.
	workspace{t, append(os.Environ(), "NEW_HOME="+home), "../.."}.shell(
		`export GOPATH=$(go env GOPATH) GOCACHE=$(go env GOCACHE) GOENV=$(go env GOENV) HOME=$NEW_HOME` + "\n" +
			installation.Containing("make terraform-install").Join(t))
	// Tests reach no registry, so the AWS provider comes from another directory that Terraform
	// searches.
	check(t, os.Mkdir(filepath.Join(w.dir, "terraform.d"), 0o700))
	check(t, os.Symlink(requireTool(t, "aws-provider", "plugins"), filepath.Join(w.dir, "terraform.d/plugins")))
	w.write("main.tf", strings.Replace(readBlocks(t, "Example", "terraform"), "127.0.0.1:4040", startBroker(t), 1)+`
provider "aws" { region = "eu-central-1" }
resource "aws_secretsmanager_secret" "orders" { name = malachi_topic.orders.name }`)
	w.terraform("init")
	w.shell(installation.Containing("providers lock").Join(t))
	if o := w.succeed("apply", "-auto-approve"); len(o.actions) != 4 {
		t.Errorf("got the changes %v, want three of Malachi and one of AWS", o.actions)
	}
}

func TestGuideDeploysResizesAndDestroys(t *testing.T) {
	w := newExample(t).with("MALACHI_SERVER="+startBroker(t),
		"TF_CLI_ARGS_apply=-auto-approve", "TF_CLI_ARGS_destroy=-auto-approve")
	w = w.with(
		"PATH=" + filepath.Dir(testhost.Binary(t)) + ":" + requireTool(t, "moto", "bin") + ":" + os.Getenv("PATH"),
	)
	// Of the guide's variables, only the IDs of the network are replaced.
	var account map[string]any
	check(t, json.Unmarshal([]byte(w.shell("cat terraform.tfvars.json")), &account))
	w.writeJSON("terraform.tfvars.json", map[string]any{"vpc": account["vpc"], "subnets": account["subnets"]})
	w.write("terraform.tfvars", readBlocks(t, "First deployment", "terraform"))
	w.write("malachi.deb", "a package")
	out := w.shell(readBlocks(t, "First deployment", "sh"))
	if want := "eu-central-1c-0: It has not reported yet"; !strings.Contains(out, want) {
		t.Errorf("the apply does not warn with %q:\n%s", want, out)
	}
	var addresses map[string]string
	check(t, json.Unmarshal([]byte(w.terraform("output", "-json", "addresses")), &addresses))
	w.shell("openssl verify -x509_strict -CAfile ca.pem -verify_ip " + addresses["eu-central-1a-0"] + " broker.pem")
	checkUploadAndReports(w.with("AWS_DEFAULT_REGION=eu-central-1"))

	w.succeed("apply", "-var=per_zone=2", "-refresh=false")
	w.shell(readBlocks(t, "Removing brokers", "sh"))
	left := w.terraform("state", "list")
	if strings.Contains(left, `-1"]`) || strings.Count(left, "aws_autoscaling_group") != 3 {
		t.Errorf("want only the first broker of each zone in:\n%s", left)
	}
	w.shell(readBlocks(t, "Destroying a deployment", "sh"))
	if got := w.shell("aws s3api list-buckets --query 'Buckets[].Name' --output text"); got != "acme-malachi\n" {
		t.Errorf("got the buckets %q, want only the one with the records", got)
	}
}

// systemd stands for the programs of an instance whose broker is in the state $STATE.
const systemd = `
systemctl() { [[ $1 != is-* || $1 == "is-${STATE:-}" ]]; }
journalctl() { echo "the bucket denies access"; }
sleep() { exit 1; } # ends endless retries
export -f systemctl journalctl
`

// checkUploadAndReports runs the start of each instance's boot script against the emulator.
func checkUploadAndReports(w workspace) {
	root := w.TempDir()
	var moves []string
	for _, dir := range []string{"/usr/local/sbin/", "/etc/systemd/system/", "/var/cache/", "/var/log/"} {
		check(w.T, os.MkdirAll(root+dir, 0o750))
		moves = append(moves, dir, root+dir)
	}
	check(w.T, os.WriteFile(root+"/var/log/cloud-init-output.log", []byte("the secret is empty\n"), 0o600))
	var script string
	for zone, state := range map[string]string{"a": "active", "b": "enabled", "c": "disabled"} {
		userData, err := base64.StdEncoding.DecodeString(w.shell("aws ec2 describe-launch-template-versions " +
			"--query 'LaunchTemplateVersions[0].LaunchTemplateData.UserData' --output text " +
			"--launch-template-name malachi-eu-central-1" + zone + "-0"))
		check(w.T, err)
		start, _, found := strings.Cut(string(userData), "# The first boot of an instance.")
		if !found || len(userData) > 16<<10 {
			w.Fatalf("want boot.sh, and at most the 16 KiB that EC2 accepts:\n%s", userData)
		}
		script = systemd + strings.NewReplacer(moves...).Replace(start)
		w.with("STATE=" + state).shell(script + `curl -fsS "$package" | cmp - malachi.deb
$(sed -n 's/^ExecStart=//p' ` + root + "/etc/systemd/system/malachi-report.service)")
	}
	wantWarning := func(pattern string) {
		o := w.succeed("plan")
		if got := strings.Join(o.warnings, "\n"); !regexp.MustCompile(pattern).MatchString(got) || len(o.actions) > 0 {
			w.Errorf("got the changes %v and the warnings %q, want no change and %s", o.actions, got, pattern)
		}
	}
	wantWarning(`(?s)plan\.\s+eu-central-1b-0: .*the bucket denies access.*eu-central-1c-0: .*the secret is empty`)
	w.shell(script + `put() { echo "$1" | aws s3 cp --content-type text/plain - "s3://$bucket/$2"; }
put "2020-01-01T00:00:00Z ready" status/eu-central-1a-0
put "another package" "$package_key"`)
	wantWarning("eu-central-1a-0: It has not reported since 2020-01-01T00:00:00Z")
	if out, err := w.tryShell(script); err == nil || !strings.Contains(out, "did NOT match") {
		w.Errorf("with a replaced package: got %v, want a checksum error:\n%s", err, out)
	}
}
