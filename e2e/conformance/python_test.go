package conformance

import (
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var pythonApps = flag.Bool("python-apps", false, "install Python servers, and run the SDK under them")

// pythonHost runs the programs of sdk/python/apps and examples/python/pipeline against a cluster.
type pythonHost struct {
	*cluster
	dir string
}

func TestPythonApps(t *testing.T) {
	if !*pythonApps {
		t.Skip("make python-apps runs it")
	}
	root, err := filepath.Abs("../..")
	check(t, err)
	setup := exec.CommandContext(t.Context(), "sh", "-ec", `
		cp "$ROOT"/sdk/python/apps/* "$ROOT"/examples/python/pipeline/*.py .
		python3 -m venv venv
		venv/bin/pip install -q --no-compile -c "$ROOT/sdk/python/requirements-dev.txt" \
			-r requirements.txt "$SDK_PACKAGES"/*.whl`)
	setup.Dir, setup.Env = t.TempDir(), append(os.Environ(), "ROOT="+root)
	if out, err := setup.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	h := pythonHost{startCluster(t, 3), setup.Dir}
	written := []string{"import", "inherited producer", "inherited client", "new client"}

	t.Run("gunicorn", func(t *testing.T) {
		address := testport.Reserve(t, 1)[0]
		h.start(t, h.createTopic(t, "gunicorn"), "-m", "gunicorn", "--preload", "--no-control-socket",
			"--bind", address, "wsgi:app")
		putUntilStored(t, "http://"+address, "")
		h.awaitValues(t, "gunicorn", written...)
	})
	t.Run("celery", func(t *testing.T) {
		h.start(t, h.createTopic(t, "celery"), "tasks.py")
		h.awaitValues(t, "celery", append(written, "interrupted")...)
	})
	t.Run("multiprocessing", func(t *testing.T) {
		awaitSuccess(t, h.start(t, h.createTopic(t, "forks"), "forks.py"))
		h.awaitValues(t, "forks", append(written, "buffered")...)
	})
	t.Run("tracing", func(t *testing.T) {
		awaitSuccess(t, h.start(t, h.createTopic(t, "tracing"), "tracing.py"))
		h.awaitValues(t, "tracing", "traced", "forwarded", "full")
	})
	t.Run("pipeline", h.everyOrderGetsOneInvoice) // last, because it kills a broker
}

func (h pythonHost) everyOrderGetsOneInvoice(t *testing.T) {
	h.createTopic(t, "orders")
	h.createTopic(t, "invoices")
	services := testport.Reserve(t, 2)
	h.start(t, "", "-m", "gunicorn", "--preload", "--no-control-socket", "--workers", "2",
		"--worker-class", "uvicorn_worker.UvicornWorker", "--bind", services[0], "service:app")
	host, port, _ := strings.Cut(services[1], ":")
	h.start(t, "", "-m", "uvicorn", "--no-access-log", "--host", host, "--port", port, "service:app")
	var invoices []string
	order := func(count int) {
		for range count {
			n := len(invoices)
			putUntilStored(t, fmt.Sprintf("http://%s/orders/%d", services[n%2], n), fmt.Sprint(n))
			invoices = append(invoices, fmt.Sprint("invoice for ", n))
		}
	}

	worker := h.start(t, "", "worker.py")
	order(10)
	h.awaitValues(t, "invoices", invoices...)
	order(50)
	check(t, worker.Cmd.Process.Signal(syscall.SIGTERM))
	order(50)
	awaitSuccess(t, worker)

	h.start(t, "", "worker.py")
	h.awaitValues(t, "invoices", invoices...)
	order(50)
	h.brokers[0].Kill() // all programs are connected to it
	order(50)
	h.awaitValues(t, "invoices", invoices...)
}

func (h pythonHost) createTopic(t *testing.T, name string) string {
	t.Helper()
	testwait.NoError(t, "the topic exists", func() error {
		_, err := h.client.Admin().CreateTopic(t.Context(),
			&v1.CreateTopicRequest{Name: name, InitialRanges: 4, Nonce: name})
		return err
	})
	return name
}

// start runs Python until the test ends.
func (h pythonHost) start(t *testing.T, topic string, args ...string) *process.Child {
	t.Helper()
	var log process.Log
	cmd := exec.Command(filepath.Join(h.dir, "venv/bin/python"), args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = h.dir, &log, &log, time.Second
	cmd.Env = append(os.Environ(), "MALACHI_SERVER="+strings.Join(h.urls, ","), "MALACHI_KEY="+h.key, "TOPIC="+topic)
	cmd.SysProcAttr = process.Apart(syscall.SIGTERM)
	child, err := process.StartChild(cmd)
	check(t, err)
	t.Cleanup(func() {
		if !child.Terminate(time.Minute) || t.Failed() {
			t.Errorf("%v ended with %v:\n%s", args, cmd.ProcessState, &log)
		}
	})
	return child
}

// awaitValues waits until a topic holds each value once, and nothing else.
func (h pythonHost) awaitValues(t *testing.T, topic string, values ...string) {
	t.Helper()
	testwait.NoError(t, "the records are stored", func() error {
		consumer, err := h.client.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
		check(t, err)
		var stored []string
		for r, err := range consumer.Records(t.Context()) {
			if err != nil {
				return err
			}
			stored = append(stored, string(r.Value))
		}
		slices.Sort(stored)
		if !slices.Equal(stored, slices.Sorted(slices.Values(values))) {
			return fmt.Errorf("topic %s has %q, want %q", topic, stored, values)
		}
		return nil
	})
}

func awaitSuccess(t *testing.T, child *process.Child) {
	t.Helper()
	testwait.Until(t, "the program exits", func() bool {
		select {
		case <-child.Exited:
			return true
		default:
			return false
		}
	})
	if !child.Cmd.ProcessState.Success() {
		t.Fatal("the program failed")
	}
}

// putUntilStored waits for the server to start, and expects a success.
func putUntilStored(t *testing.T, url, body string) {
	t.Helper()
	status := testwait.Value(t, "the server responds", func() (int, error) {
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, url, strings.NewReader(body))
		check(t, err)
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			return 0, err
		}
		return res.StatusCode, res.Body.Close()
	})
	if status != http.StatusNoContent {
		t.Fatalf("PUT %s returned %d", url, status)
	}
}
