// Package modules tests the Terraform modules beside it. The AWS modules run with the real AWS
// provider against moto, an AWS emulator, on loopback.
package modules

import (
	"bufio"
	"encoding/json"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// requireTool returns the program that matches a pattern under .tools.
func requireTool(t *testing.T, tool, pattern string) string {
	t.Helper()
	dir, err := filepath.Abs(filepath.Join("../../.tools", tool))
	check(t, err)
	found, err := filepath.Glob(filepath.Join(dir, pattern))
	check(t, err)
	if len(found) == 0 {
		skipOutsideCI(t, "%s is missing: run make .tools/%[1]s", tool)
	}
	return found[0]
}

func skipOutsideCI(t *testing.T, format string, args ...any) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatalf(format, args...)
	}
	t.Skipf(format, args...)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startServer runs a program until the test ends, and returns the first submatch of ready in its
// output.
func startServer(t *testing.T, dir string, env []string, ready, program string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	out, err := cmd.StdoutPipe()
	check(t, err)
	cmd.Dir, cmd.Env, cmd.Stderr = dir, env, cmd.Stdout
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the context has killed it
	var seen []string
	pattern := regexp.MustCompile(ready)
	for lines := bufio.NewScanner(out); lines.Scan(); seen = append(seen, lines.Text()) {
		if match := pattern.FindStringSubmatch(lines.Text()); match != nil {
			go func() { _, _ = io.Copy(io.Discard, out) }()
			return match[1]
		}
	}
	t.Fatalf("%s did not start:\n%s", program, strings.Join(seen, "\n"))
	return ""
}

// startEmulator starts moto and the AWS provider, and returns the environment for Terraform. One
// provider process serves all commands in turn, because starting it would take most of their time.
// It resolves relative paths in dir.
func startEmulator(t *testing.T, dir string) []string {
	t.Helper()
	if testing.Short() {
		t.Skip("it needs terraform, the AWS provider and moto")
	}
	if _, err := exec.LookPath("terraform"); err != nil {
		skipOutsideCI(t, "terraform is not in the PATH")
	}
	provider := requireTool(t, "aws-provider", "plugins/*/hashicorp/aws/*/*/terraform-provider-aws*")
	python := requireTool(t, "moto", "bin/python")
	// Nothing else is inherited, so that the developer's AWS credentials are out of reach.
	env := []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + t.TempDir(), "AWS_EC2_METADATA_DISABLED=true", "CHECKPOINT_DISABLE=1",
		"AWS_ACCESS_KEY_ID=dummy", "AWS_SECRET_ACCESS_KEY=dummy", "TF_IN_AUTOMATION=1", "TF_INPUT=0",
		"TF_CLI_ARGS=-no-color", "GOGC=400",
	}
	url := startServer(t, dir, append(env, "MOTO_EC2_LOAD_DEFAULT_AMIS=false"), `Running on (http://127\.0\.0\.1:\d+)`,
		python, "-m", "moto.server", "-H", "127.0.0.1", "-p", "0")
	// S3 Control prepends the account ID to its endpoint's host. With moto as the proxy, that name
	// needs no lookup, and no request can leave loopback.
	env = append(env, "AWS_ENDPOINT_URL="+url, "AWS_ENDPOINT_URL_S3_CONTROL=http://localhost",
		"HTTP_PROXY="+url, "HTTPS_PROXY="+url)
	attach := startServer(t, dir, append(env, "TF_LOG_SDK=off", "TF_LOG_PROVIDER_AWS=off"),
		`TF_REATTACH_PROVIDERS='(.*)'`, provider, "-debug")
	return append(env, "TF_REATTACH_PROVIDERS="+attach)
}

// workspace is a root module in a copy of the terraform directory.
type workspace struct {
	*testing.T
	env []string
	dir string
}

// in returns the workspace for use in a subtest.
func (w workspace) in(t *testing.T) workspace {
	w.T = t
	return w
}

func (w workspace) try(args ...string) (string, error) {
	cmd := exec.CommandContext(w.Context(), "terraform", args...)
	cmd.Dir, cmd.Env = w.dir, w.env
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (w workspace) terraform(args ...string) string {
	w.Helper()
	out, err := w.try(args...)
	if err != nil {
		w.Fatalf("terraform %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return out
}

func (w workspace) writeJSON(name string, value any) {
	w.Helper()
	text, err := json.Marshal(value)
	check(w.T, err)
	w.write(name, string(text))
}

func (w workspace) write(name, text string) {
	w.Helper()
	check(w.T, os.WriteFile(filepath.Join(w.dir, name), []byte(text), 0o600))
}

// outcome is what a plan or an apply reports.
type outcome struct {
	// actions maps the address of each resource that changes to create, update, replace or delete.
	actions          map[string]string
	errors, warnings []string
}

// run runs a plan or an apply, which may fail.
func (w workspace) run(args ...string) outcome {
	w.Helper()
	out, err := w.try(append(args, "-json")...)
	o := outcome{actions: map[string]string{}}
	for line := range strings.Lines(out) {
		var message struct {
			Type   string
			Change struct {
				Action   string
				Resource struct{ Addr string }
			}
			Diagnostic struct{ Severity, Summary, Detail string }
		}
		if json.Unmarshal([]byte(line), &message) != nil {
			w.Fatalf("terraform %v: %v\n%s", args, err, out)
		}
		switch d := message.Diagnostic; {
		case message.Type == "planned_change":
			o.actions[message.Change.Resource.Addr] = message.Change.Action
		case d.Severity == "error":
			o.errors = append(o.errors, d.Summary+": "+d.Detail)
		case d.Severity == "warning":
			o.warnings = append(o.warnings, d.Summary+": "+d.Detail)
		}
	}
	if err != nil && len(o.errors) == 0 {
		w.Fatalf("terraform %v: %v\n%s", args, err, out)
	}
	return o
}

// succeed is run for a command that must not fail.
func (w workspace) succeed(args ...string) outcome {
	w.Helper()
	o := w.run(args...)
	if len(o.errors) > 0 {
		w.Fatalf("terraform %v:\n%s", args, strings.Join(o.errors, "\n"))
	}
	return o
}

// destroyed returns the sorted addresses of the resources that are deleted or replaced.
func (o outcome) destroyed() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(o.actions)), func(address string) bool {
		return o.actions[address] != "delete" && o.actions[address] != "replace"
	})
}
