// Package kubernetes runs the Helm chart on a real kubelet, with the commands of the manual. Run it
// with `make kubernetes-test`.
package kubernetes

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// shell is an operator's terminal, with its own directory and Kubernetes namespace.
type shell struct {
	*testing.T
	dir, namespace string
	env            []string
	functions      string // precedes every script
	began          time.Time
}

var (
	loadImages    sync.Once
	errLoadImages error
)

func newShell(t *testing.T) *shell {
	t.Helper()
	if os.Getenv("TEST_KUBECONFIG") == "" {
		t.Skip("make kubernetes-test runs it")
	}
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	s := &shell{T: t, dir: t.TempDir(), namespace: "test-" + strings.ToLower(rand.Text()[:8]), began: time.Now()}
	// Nothing else is inherited, so that no command finds the user's default context or profile.
	s.env = []string{
		"HOME=" + s.dir, "KUBECONFIG=" + s.dir + "/kubeconfig", "PATH=" + root + "/bin:" + os.Getenv("PATH"),
		"ROOT=" + root, "TESTDATA=" + root + "/e2e/containers/kubernetes/testdata", "NAMESPACE=" + s.namespace,
		"TEST_KUBECONFIG=" + os.Getenv("TEST_KUBECONFIG"),
	}
	loadImages.Do(func() {
		load := exec.Command("bash", "-ec", `for image in *.tar */*.image.tar; do
			eval "$TEST_LOAD_IMAGE" '"$PWD/$image"'; done`)
		load.Dir = root + "/bin/containers"
		if out, err := load.CombinedOutput(); err != nil {
			errLoadImages = fmt.Errorf("loading the images: %w: %s", err, out)
		}
	})
	if errLoadImages != nil {
		t.Fatal(errLoadImages)
	}
	s.run(`umask 077
		kubectl --kubeconfig "$TEST_KUBECONFIG" config view --flatten --minify > kubeconfig
		kubectl config set-context --current --namespace $NAMESPACE
		kubectl create namespace $NAMESPACE`)
	t.Cleanup(s.close)
	s.run(`kubectl wait --for=create serviceaccount/default`)
	s.set("NODE", s.run(`kubectl get nodes -o jsonpath='{.items[0].status.addresses[?(@.type=="InternalIP")].address}' |
		cut -d ' ' -f 1`))
	s.functions = s.block("Run commands", 0)
	return s
}

// close deletes the namespace. After a failure, it first saves the pods' logs.
func (s *shell) close() {
	if s.Failed() {
		out, _ := s.try(`set +e; to=$ROOT/bin/containers/logs/$NAMESPACE; mkdir -p "$to"; echo "logs are in $to"
			kubectl get pods -o wide; kubectl events > "$to/events"; cp ./*.log "$to"
			pod 0 cluster status
			for pod in $(kubectl get pods -o name); do kubectl logs --timestamps $pod > "$to/${pod#*/}"; done`)
		s.Log(out)
	}
	s.run(`kubectl delete namespace $NAMESPACE --wait=false`)
}

func (s *shell) set(name, value string) { s.env = append(s.env, name+"="+value) }

func (s *shell) step(name string) {
	s.Helper()
	s.Logf("%3.0f s: %s", time.Since(s.began).Seconds(), name)
}

func (s *shell) command(ctx context.Context, script string) *exec.Cmd {
	return testguide.Shell{Dir: s.dir, Env: s.env, Prelude: s.functions}.Command(ctx, script)
}

// try returns a script's standard output. Its error includes all output.
func (s *shell) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), testguide.Timeout)
	defer cancel()
	cmd := s.command(ctx, script)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%w\n%s%s", err, out[max(0, len(out)-4000):], &stderr)
	}
	return strings.TrimSpace(string(out)), err
}

func (s *shell) run(script string) string {
	s.Helper()
	out, err := s.try(script)
	if err != nil {
		s.Fatalf("%s\ngot %v, want no error", script, err)
	}
	return out
}

// start runs a script until the test ends.
func (s *shell) start(script string) {
	s.Helper()
	cmd := s.command(s.Context(), script)
	if err := cmd.Start(); err != nil {
		s.Fatal(err)
	}
	s.Cleanup(func() { cmd.Wait() })
}

// wantRefusal checks that a script fails with a message that contains text.
func (s *shell) wantRefusal(script, text string) {
	s.Helper()
	if _, err := s.try(script); err == nil || !strings.Contains(err.Error(), text) {
		s.Fatalf("%s: got %v, want a failure with %q", script, err, text)
	}
}

// await repeats a script until it succeeds with output that matches pattern.
func (s *shell) await(script, pattern string) {
	s.Helper()
	s.poll(script+" prints "+pattern, func() error {
		out, err := s.try(script)
		if err == nil && !regexp.MustCompile(pattern).MatchString(out) {
			err = fmt.Errorf("got %s", out[max(0, len(out)-4000):])
		}
		return err
	})
}

// poll pauses after each failure, because each kubectl costs CPU time that the brokers need.
func (s *shell) poll(what string, try func() error) {
	s.Helper()
	testwait.NoError(s, what, func() error {
		err := try()
		if err != nil {
			<-time.After(2 * time.Second)
		}
		return err
	})
}

// block returns the shell block with that index in a section of docs/kubernetes.md. placeholders
// are pairs of a text in the block and its replacement.
func (s *shell) block(section string, index int, placeholders ...string) string {
	s.Helper()
	blocks := testguide.Read(s, "../../../docs/kubernetes.md").Section(section).Language("sh")
	if index >= len(blocks) {
		s.Fatalf("section %q has no shell block %d", section, index)
	}
	return strings.NewReplacer(placeholders...).Replace(blocks[index].Code)
}

// follow runs a block of the manual.
func (s *shell) follow(section string, index int, placeholders ...string) string {
	s.Helper()
	return s.run(s.block(section, index, placeholders...))
}
