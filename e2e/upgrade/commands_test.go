package upgrade

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// scriptCommands run in order, without a terminal. The text after "<" is the standard input.
var scriptCommands = []struct {
	line string
	code int
	out  string // a part of the standard output
}{
	{"cluster status", 0, ""},
	{"broker list", 0, ""},
	{"policy create week --retention-max-age 7d", 0, "7d"},
	{"policy create month --retention-max-age 30d", 0, ""},
	{"policy create nothing --retention-max-age 0", 0, ""},
	{"policy update month --retention-max-age 60d", 0, "60d"},
	{"policy update default --segment-max-bytes 64MiB", 0, "64MiB"},
	{"policy update week --retention-max-age 0", 2, ""},
	{"policy update week --compaction on", 2, ""},
	{"policy create table --compaction on", 2, ""},
	{"policy create table --compaction on --yes", 0, ""},
	{"policy preview month --retention-max-age 3d", 0, ""},
	{"policy list", 0, "month"},
	{"topic create orders --policy month", 0, ""},
	{"topic create kept --policy month --deletion-protection", 0, ""},
	{"topic create events --kafka-partitions 2", 0, ""},
	{"topic create users --kafka-partitions 2 --policy table", 0, ""},
	{"produce orders --key k1 < one", 0, ""},
	{"produce orders --key k2 < two", 0, ""},
	{"produce orders --key k3 < three", 0, ""},
	{"produce users --key ann < one", 0, ""},
	{"policy update default --retention-max-age 90d", 0, ""},
	{"topic describe users", 0, "the last record of each key\n"},
	{"topic bind orders default", 0, "default"},
	{"topic bind orders week", 0, "week"},
	{"topic bind orders table", 2, ""},
	{"topic bind orders nothing", 2, ""},
	{"topic bind kept week", 0, ""},
	{"topic describe kept", 0, "Deletion is held"},
	{"topic override events max.message.bytes=2000000", 0, "2000000"},
	{"topic override events retention.ms=60000", 2, ""},
	{"topic override events retention.ms=60000 --yes", 0, "60000"},
	{"topic override kept retention.ms=60000 --yes", 5, ""},
	{"topic update events --kafka-partitions 0", 2, ""},
	{"topic update orders --ranges 2 --label team=shop", 0, "team=shop"},
	{"topic bind kept month", 0, ""},
	{"topic update kept --deletion-protection=false", 0, ""},
	{"topic list", 0, "orders"},
	{"get orders k2", 0, "two"},
	{"get orders k2 --decode", 0, "two"},
	{"search orders tw --key k2 --decode", 0, "two"},
	{"consume orders --group g --exit-at-end", 0, "three"},
	{"group describe orders g", 0, ""},
	{"group reset orders g --to earliest", 0, ""},
	{"group reset orders h --to latest", 0, ""},
	{"group delete orders h", 0, ""},
	{"produce orders --key k1 --tombstone", 0, ""},
	{"get orders k1", 3, ""},
	{"topic erase orders --key k3 --yes", 0, ""},
	{"get orders k3", 3, ""},
	{"tiering flush", 0, ""},
	{"tiering status", 0, ""},
	{"topic trim events --all --yes", 0, ""},
	{"topic delete kept --yes", 0, ""},
	{"topic undelete kept", 0, ""},
	{"policy delete nothing", 0, ""},
}

// build is a version with its broker and the directory of its source.
type build struct{ version, binary, source string }

// eachMixedPair runs a test with this build and the last release, in both roles. The release also
// runs it alone, which shows that the test expects nothing new.
func eachMixedPair(t *testing.T, test func(t *testing.T, clients build, b *broker)) {
	released := build{lastRelease.version, buildLastRelease(t), unpackLastRelease(t)}
	current := build{"current", testhost.Binary(t), "../.."}
	for _, pair := range [][2]build{{current, released}, {released, current}, {released, released}} {
		t.Run(fmt.Sprintf("client=%s,broker=%s", pair[0].version, pair[1].version), func(t *testing.T) {
			b := newSingle(t, pair[1].binary)
			b.Start()
			test(t, pair[0], b)
		})
	}
}

// runForCode returns a command's exit code, its standard output, and all its output.
func runForCode(t *testing.T, cmd *exec.Cmd) (code int, stdout, all string) {
	t.Helper()
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if _, hasExited := errors.AsType[*exec.ExitError](err); err != nil && !hasExited {
		t.Fatal(err)
	}
	return cmd.ProcessState.ExitCode(), string(out), string(out) + stderr.String()
}

func TestScriptsWorkWithMixedVersions(t *testing.T) {
	inv.Covers(t, "INV-O8")
	eachMixedPair(t, func(t *testing.T, clients build, b *broker) {
		for _, c := range scriptCommands {
			words, input, _ := strings.Cut(c.line, " < ")
			args := append([]string{"--server", b.URL()}, strings.Fields(words)...)
			cmd := exec.CommandContext(t.Context(), clients.binary, args...)
			cmd.Stdin = strings.NewReader(input)
			code, out, all := runForCode(t, cmd)
			if code != c.code || !strings.Contains(out, c.out) {
				t.Errorf("%s exits with %d, want %d and %q:\n%s", c.line, code, c.code, c.out, all)
			}
		}
	})
}

// The last release has no list of accepted risks. Its CLI cannot send one, and its broker would
// ignore it.
func TestKeysDoNotMoveUncheckedWithMixedVersions(t *testing.T) {
	inv.Covers(t, "INV-U1")
	eachMixedPair(t, func(t *testing.T, clients build, b *broker) {
		if clients.binary == b.Binary {
			return
		}
		run := func(line string) (code int, all string) {
			args := append(strings.Fields(line), "--server", b.URL())
			cmd := exec.CommandContext(t.Context(), clients.binary, args...)
			cmd.Stdin = strings.NewReader("value")
			code, _, all = runForCode(t, cmd)
			return code, all
		}
		run("topic create users --kafka-partitions 2")
		run("produce users --key ann")
		if code, all := run("topic update users --kafka-partitions 4 --yes"); code != 5 {
			t.Errorf("the update exits with %d, want 5:\n%s", code, all)
		}
		if code, all := run("topic update users --kafka-partitions 0 --yes"); code != 5 {
			t.Errorf("the conversion exits with %d, want 5:\n%s", code, all)
		}
		run("policy create week --retention-max-age 7d")
		run("topic create held --deletion-protection")
		run("topic bind held week")
		run("topic update held --deletion-protection=false")
		if _, all := run("topic describe held"); !strings.Contains(all, "Deletion is held") {
			t.Errorf("the hold has ended with the protection:\n%s", all)
		}
	})
}

const declarations = `
terraform {
  required_providers {
    malachi = { source = "malachilog/malachi" }
  }
}
variable "step" { type = number }
resource "malachi_storage_policy" "week" {
  name              = "week"
  retention_max_age = ["7d", "14d"][var.step]
}
resource "malachi_storage_policy" "table" {
  name       = "table"
  compaction = true
}
resource "malachi_topic" "orders" {
  name                = "orders"
  policy              = [malachi_storage_policy.week.name, "default"][var.step]
  deletion_protection = var.step == 0
}
resource "malachi_topic" "events" {
  name             = "events"
  kafka_partitions = 2
  overrides        = { "retention.ms" = [86400000, 172800000][var.step] }
}
resource "malachi_group" "billing" {
  topic = malachi_topic.orders.name
  group = "billing"
  start = ["earliest", "latest"][var.step]
}
`

// buildProvider returns a directory with the provider of a source tree.
func buildProvider(t *testing.T, source string) string {
	t.Helper()
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "go", "build", "-buildvcs=false", "-trimpath", "-o", dir,
		"./terraform/provider/cmd/terraform-provider-malachi")
	cmd.Dir = source
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build the provider: %v\n%s", err, out)
	}
	return dir
}

func TestTerraformWorksWithMixedVersions(t *testing.T) {
	inv.Covers(t, "INV-O8")
	terraform, err := exec.LookPath("terraform")
	if err != nil {
		t.Skip("there is no terraform on this machine")
	}
	testhost.DependOn(t, "../../terraform/provider")
	eachMixedPair(t, func(t *testing.T, clients build, b *broker) {
		dir, plugins := t.TempDir(), buildProvider(t, clients.source)
		settings := fmt.Sprintf("provider_installation {\n dev_overrides { \"malachilog/malachi\" = %q }\n}\n", plugins)
		if err := errors.Join(
			os.WriteFile(filepath.Join(dir, "main.tf"), []byte(declarations), 0o600),
			os.WriteFile(filepath.Join(dir, "terraform.rc"), []byte(settings), 0o600),
		); err != nil {
			t.Fatal(err)
		}
		for _, line := range []string{
			"apply -auto-approve -var step=0", "plan -detailed-exitcode -var step=0",
			"apply -auto-approve -var step=1", "plan -detailed-exitcode -var step=1",
		} {
			cmd := exec.CommandContext(
				t.Context(),
				terraform,
				append(strings.Fields(line), "-no-color", "-input=false")...)
			cmd.Dir = dir
			cmd.Env = append(
				os.Environ(),
				"TF_CLI_CONFIG_FILE=terraform.rc",
				"CHECKPOINT_DISABLE=1",
				"MALACHI_SERVER="+b.URL(),
			)
			if code, _, all := runForCode(t, cmd); code != 0 {
				t.Fatalf("terraform %s exits with %d, want 0:\n%s", line, code, all)
			}
		}
	})
}
