package provider

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/malachilog/malachi/internal/testhost"
	"github.com/malachilog/malachi/internal/testport"
)

// TestLocalModule: one apply starts a broker and an S3 server, and creates a topic there; one
// destroy ends all that.
func TestLocalModule(t *testing.T) {
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	module := t.TempDir()
	if err := os.CopyFS(module, os.DirFS("../modules/local")); err != nil {
		// Read by the test itself, so a change runs it again.
		t.Fatal(err)
	}
	port := netip.MustParseAddrPort(testport.Reserve(t, 6)[0]).Port()
	w := newWorkspace(t, fmt.Sprintf("http://127.0.0.1:%d", port))
	malachi, folder := testhost.Binary(t), filepath.Join(w.folder, "run")
	testhost.TakeSlot(t)
	gateway, err := filepath.Abs("../../.tools/versitygw")
	if _, missing := os.Stat(gateway); err != nil || missing != nil {
		t.Log("there is no S3 server: make .tools/versitygw")
		gateway = ""
	}
	t.Cleanup(func() { // if the test has failed
		stop := exec.CommandContext(context.WithoutCancel(t.Context()), "sh", filepath.Join(module, "processes.sh"),
			"stop")
		stop.Env = append(os.Environ(), "FOLDER="+folder)
		if out, err := stop.CombinedOutput(); err != nil {
			t.Errorf("stop: %v: %s", err, out)
		}
	})
	w.configure(fmt.Sprintf(`
module "local" {
  source    = %q
  folder    = %q
  malachi   = %q
  versitygw = %q
  port      = %d
  s3_port   = %d
}
provider "malachi" {
  server = module.local.server
}
resource "malachi_topic" "orders" {
  name                = "orders"
  deletion_protection = false
}`, module, folder, malachi, gateway, port, port+5))
	w.terraform(0, "get")
	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve"), "2 added")
	w.plan(nothing)
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "2 destroyed")
	if l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port)); err != nil {
		t.Errorf("a process is left behind: %v", err)
	} else if err := l.Close(); err != nil {
		t.Error(err)
	}
}
