package provider

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/go-plugin"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6/tf6server"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
)

// program is the provider's file name. The test binary is installed under it, so that Terraform
// runs the code under test.
const program = "terraform-provider-malachi"

func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == program {
		if err := Serve(context.Background(), "test"); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	os.Exit(m.Run())
}

// workspace is a directory with a Terraform configuration.
type workspace struct {
	*testing.T
	cli, folder string
	env         []string
	server      string
}

// newWorkspace has Terraform call the provider in this process, which saves the start of one for
// each command.
func newWorkspace(t *testing.T, server string) *workspace {
	t.Helper()
	cli, err := exec.LookPath("terraform")
	if err != nil {
		t.Skip("there is no terraform on this machine: the provider is not tried with it")
	}
	t.Setenv("MALACHI_SERVER", server)
	for _, name := range []string{"MALACHI_TLS_CA", "MALACHI_KEY", "MALACHI_KEY_FILE", "MALACHI_ALLOW_PLAINTEXT"} {
		t.Setenv(name, "")
	}
	t.Setenv("TF_LOG_SDK", "off")
	w := &workspace{T: t, cli: cli, folder: t.TempDir(), server: server}
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "TF_") {
			w.env = append(w.env, v)
		}
	}
	w.file("terraform.rc", "")
	w.env = append(w.env, "TF_CLI_CONFIG_FILE="+filepath.Join(w.folder, "terraform.rc"),
		"CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1", "TF_REATTACH_PROVIDERS="+serve(t))
	return w
}

// serve runs the provider until the test ends, and returns where.
func serve(t *testing.T) string {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	at, closed := make(chan *plugin.ReattachConfig), make(chan struct{})
	go func() {
		if err := tf6server.Serve(Address, providerserver.NewProtocol6(malachi{"test"}),
			tf6server.WithDebug(ctx, at, closed), tf6server.WithGoPluginLogger(hclog.NewNullLogger())); err != nil {
			t.Errorf("serve: %v", err)
		}
	}()
	t.Cleanup(func() {
		cancel()
		<-closed
	})
	c := <-at
	b, err := json.Marshal(map[string]any{
		Address: map[string]any{
			"Protocol": c.Protocol, "ProtocolVersion": c.ProtocolVersion, "Pid": c.Pid, "Test": true,
			"Addr": map[string]string{"Network": c.Addr.Network(), "String": c.Addr.String()},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

// ownProcess has Terraform start the provider, as it does for users.
func (w *workspace) ownProcess() {
	w.Helper()
	own, err := os.Executable()
	plugins := w.TempDir()
	if err == nil {
		err = os.Symlink(own, filepath.Join(plugins, program))
	}
	if err != nil {
		w.Fatal(err)
	}
	w.file("terraform.rc", fmt.Sprintf("provider_installation {\n  dev_overrides {\n    %q = %q\n  }\n}\n",
		Address, plugins))
	w.env = append(w.env, "TF_REATTACH_PROVIDERS=", "GORACE=atexit_sleep_ms=0")
}

func (w *workspace) file(name, text string) {
	w.Helper()
	if err := os.WriteFile(filepath.Join(w.folder, name), []byte(text), 0o600); err != nil {
		w.Fatal(err)
	}
}

var wrapped = regexp.MustCompile(`\s+`)

// terraform runs a command and checks its exit code. It returns the output without Terraform's line
// wrapping.
func (w *workspace) terraform(code int, args ...string) string {
	w.Helper()
	cmd := exec.CommandContext(w.Context(), w.cli, args...)
	cmd.Dir, cmd.Env = w.folder, w.env
	out, err := cmd.CombinedOutput()
	exit, failed := errors.AsType[*exec.ExitError](err)
	if (err != nil && !failed) || cmd.ProcessState.ExitCode() != code {
		w.Fatalf("terraform %s: exit code %d (%v, %v), want %d:\n%s",
			strings.Join(args, " "), cmd.ProcessState.ExitCode(), err, exit, code, out)
	}
	return wrapped.ReplaceAllString(string(out), " ")
}

const required = "terraform {\n  required_providers {\n    malachi = { source = \"malachilog/malachi\" }\n  }\n}\n"

// configure writes the configuration.
func (w *workspace) configure(hcl string) {
	w.Helper()
	w.file("main.tf", required+hcl)
}

// Codes of terraform plan -detailed-exitcode.
const (
	nothing = 0
	failed  = 1
	changes = 2
)

func (w *workspace) plan(code int) string {
	w.Helper()
	return w.terraform(code, "plan", "-no-color", "-input=false", "-detailed-exitcode")
}

// apply carries a configuration out, after which a plan must be empty.
func (w *workspace) apply(hcl string) string {
	w.Helper()
	w.configure(hcl)
	out := w.terraform(0, "apply", "-no-color", "-input=false", "-auto-approve")
	w.plan(nothing)
	return out
}

// wants fails if out lacks one of the texts.
func (w *workspace) wants(out string, texts ...string) {
	w.Helper()
	for _, text := range texts {
		if !strings.Contains(out, text) {
			w.Errorf("nowhere %q in:\n%s", text, out)
		}
	}
}

// start runs a broker, with a client of it.
func start(t *testing.T, topics ...string) (*workspace, *client.Client) {
	t.Helper()
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	s := clienttest.Start(t)
	return newWorkspace(t, s.URL()), s.Client(t, topics...)
}
