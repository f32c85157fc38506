package main

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
)

// The servers take turns with one data directory, as they do after a user installs MinIO.
func TestS3DemoUploadsToEitherServer(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	testhost.DependOn(t, ".")
	bin, data := t.TempDir(), t.TempDir()
	if out, err := exec.CommandContext(t.Context(),
		"go", "build", "-o", bin, ".").CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error: %s", err, out)
	}
	for _, name := range []string{"versitygw", "minio"} {
		t.Run(name, func(t *testing.T) {
			server := filepath.Join("../../.tools", name)
			if _, err := os.Stat(server); err != nil && os.Getenv("CI") != "true" {
				t.Skipf("run make .tools/%s first", name)
			}
			cmd := exec.CommandContext(t.Context(), filepath.Join(bin, "demo"), "s3",
				"-malachi", testhost.Binary(t), "-s3-server", server, "-data", data,
				"-api", "127.0.0.1:0", "-s3-address", testport.Reserve(t, 1)[0])
			log := &process.Log{}
			cmd.Stderr = log
			out, err := cmd.StdoutPipe()
			if err != nil {
				t.Fatal(err)
			}
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			uploaded := false
			for lines := bufio.NewScanner(out); lines.Scan(); {
				if !uploaded && strings.HasSuffix(lines.Text(), ".seg") {
					uploaded = cmd.Process.Signal(syscall.SIGINT) == nil
				}
			}
			if err := cmd.Wait(); err != nil || !uploaded {
				t.Errorf("%v, uploaded %v:\n%s", err, uploaded, log)
			}
		})
	}
}
