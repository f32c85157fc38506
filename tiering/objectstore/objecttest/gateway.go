package objecttest

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testrace"
)

// Gateway is a real S3 server, versitygw or MinIO, running as a subprocess with test credentials.
type Gateway struct {
	URL            string // http://127.0.0.1:port
	Access, Secret string
	Region         string
	dir            string
	buckets        atomic.Int64
	process        *os.Process
}

// findServerBinary locates a server through the environment variable or the repository's .tools
// directory.
func findServerBinary(t testing.TB, name, variable string) (path string, found bool) {
	t.Helper()
	if testing.Short() && !testrace.Enabled {
		t.Skip("servers run only in the long tests, and with the race detector")
	}
	if path = os.Getenv(variable); path == "" {
		dir, err := os.Getwd()
		requireOK(t, err)
		for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
			if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
				break
			}
		}
		path = filepath.Join(dir, ".tools", name)
	}
	_, err := os.Stat(path)
	return path, err == nil
}

// requireServerBinary is like findServerBinary, but skips the test if the server is missing.
func requireServerBinary(t testing.TB, name, variable string) string {
	t.Helper()
	path, found := findServerBinary(t, name, variable)
	if !found {
		text := fmt.Sprintf("no server at %s: run `make .tools/%s`, or set %s", path, name, variable)
		if os.Getenv("CI") == "true" && !testing.Short() { // CI must not skip these tests
			t.Fatal(text)
		}
		t.Skip(text)
	}
	return path
}

// StartGateway starts a server for the duration of the test. The temporary directory must support
// extended attributes.
func StartGateway(t testing.TB) *Gateway {
	t.Helper()
	path := requireServerBinary(t, "versitygw", "MALACHI_TEST_VERSITYGW")
	return startWithRetry(t, func(g *Gateway, addr string) *exec.Cmd {
		cmd := exec.Command(path, "--port", addr, "--quiet", "--keep-alive", "--region", g.Region, "posix", g.dir)
		cmd.Env = append(os.Environ(), "ROOT_ACCESS_KEY="+g.Access, "ROOT_SECRET_KEY="+g.Secret)
		return cmd
	})
}

// StartMinIO is StartGateway with MinIO, whose on-disk format does not support Damage.
func StartMinIO(t testing.TB) *Gateway {
	t.Helper()
	path, found := findServerBinary(t, "minio", "MALACHI_TEST_MINIO")
	if !found {
		t.Skipf("NO MINIO IS TRIED: there is none at %s; `make .tools/minio` installs it, "+
			"or MALACHI_TEST_MINIO names one", path)
	}
	return startWithRetry(t, func(g *Gateway, addr string) *exec.Cmd {
		cmd := exec.Command(path, "server", g.dir, "--address", addr, "--quiet")
		cmd.Env = append(os.Environ(), "MINIO_ROOT_USER="+g.Access, "MINIO_ROOT_PASSWORD="+g.Secret,
			"MINIO_REGION="+g.Region, "MINIO_UPDATE=off", "MINIO_BROWSER=off")
		return cmd
	})
}

func startWithRetry(t testing.TB, command func(g *Gateway, addr string) *exec.Cmd) *Gateway {
	t.Helper()
	g := &Gateway{Access: "malachi-test", Secret: "not-a-secret-of-anyone", Region: "us-east-1", dir: t.TempDir()}
	for range 3 { // another process may take the port before the server binds it
		if g.start(t, command) {
			return g
		}
	}
	t.Fatal("the server did not start")
	return nil
}

func (g *Gateway) start(t testing.TB, command func(g *Gateway, addr string) *exec.Cmd) bool {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	requireOK(t, err)
	addr := l.Addr().String()
	requireOK(t, l.Close())
	cmd := command(g, addr)
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &out
	requireOK(t, cmd.Start())
	ended := make(chan struct{})
	go func() { _ = cmd.Wait(); close(ended) }()
	stop := func() { // a graceful stop would wait for idle connections
		_ = cmd.Process.Kill()
		<-ended
	}
	g.URL, g.process = "http://"+addr, cmd.Process
	if g.waitUntilReady(t, ended) {
		t.Cleanup(stop)
		return true
	}
	stop()
	t.Logf("%s: %s", filepath.Base(cmd.Path), out.String())
	return false
}

// waitUntilReady waits until the server speaks HTTP. The deadline only ends the wait for a server
// that hangs: restarting one that is slow on a busy machine would discard its progress.
func (g *Gateway) waitUntilReady(t testing.TB, ended <-chan struct{}) bool {
	deadline := time.After(3 * time.Minute)
	for {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, g.URL, nil)
		requireOK(t, err)
		if resp, err := http.DefaultClient.Do(req); err == nil {
			_ = resp.Body.Close()
			if resp.StatusCode != http.StatusServiceUnavailable { // 503 means still starting
				return true
			}
		}
		select {
		case <-ended:
			return false
		case <-deadline:
			return false
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// Bucket makes an empty bucket and returns its name.
func (g *Gateway) Bucket(t testing.TB) string {
	t.Helper()
	name := fmt.Sprintf("bucket-%d", g.buckets.Add(1))
	requireOK(t, os.Mkdir(filepath.Join(g.dir, name), 0o755))
	return name
}

// Pause stops the server in the middle of whatever it does, until the returned function is called:
// an outage in which connections hang.
func (g *Gateway) Pause(t testing.TB) (resume func()) {
	t.Helper()
	requireOK(t, g.process.Signal(syscall.SIGSTOP))
	return func() { requireOK(t, g.process.Signal(syscall.SIGCONT)) }
}

// BucketURL makes an empty bucket and returns its URL, for programs that have the keys in their
// environment (Environment).
func (g *Gateway) BucketURL(t testing.TB) string {
	t.Helper()
	return fmt.Sprintf("s3://%s/logs?region=%s&endpoint=%s&path_style=true", g.Bucket(t), g.Region, g.URL)
}

// Environment gives this process, and those that it starts, the server's keys.
func (g *Gateway) Environment(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", g.Access)
	t.Setenv("AWS_SECRET_ACCESS_KEY", g.Secret)
}

// Damage changes one byte of a stored object directly on disk.
func (g *Gateway) Damage(t testing.TB, bucket, key string, off int64) {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(g.dir, bucket, key), os.O_RDWR, 0)
	requireOK(t, err)
	b := make([]byte, 1)
	_, err = f.ReadAt(b, off)
	requireOK(t, err)
	b[0] ^= 0x40
	_, err = f.WriteAt(b, off)
	requireOK(t, errors.Join(err, f.Close()))
}
