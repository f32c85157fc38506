package clients

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// page runs the example from docs/develop/clients.md and reports the displayed text to the test.
const page = `<body><script>
new MutationObserver(() => fetch("/seen", { method: "POST", body: document.body.textContent })).observe(document.body, { childList: true });
</script><script type="module" src="page.js"></script></body>`

func TestBrowserTailsCrossOrigin(t *testing.T) {
	requirePackages(t)
	t.Parallel()
	chromium, err := exec.LookPath("chromium")
	if err != nil {
		t.Skip("BROWSER NOT TESTED: chromium is not on the PATH")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	broker := clienttest.Start(t)
	dir := t.TempDir()
	bundle(ctx, t, dir, broker.URL())
	write(t, filepath.Join(dir, "page.html"), page)
	seen := make(chan string)
	site := http.NewServeMux()
	site.Handle("/", http.FileServer(http.Dir(dir)))
	site.HandleFunc("POST /seen", func(_ http.ResponseWriter, r *http.Request) {
		if text, err := io.ReadAll(r.Body); err == nil {
			select {
			case seen <- string(text):
			case <-ctx.Done():
			}
		}
	})
	server := httptest.NewServer(site)
	defer server.Close()

	c, err := client.New(client.Config{Servers: []string{broker.URL()}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(ctx) }()
	if _, err := c.Admin().CreateTopic(ctx, &malachiv1.CreateTopicRequest{Name: "typescript"}); err != nil {
		t.Fatal(err)
	}
	args := []string{
		"--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
		"--disable-component-update", "--disable-sync",
		"--user-data-dir=" + filepath.Join(dir, "profile"), server.URL + "/page.html",
	}
	if os.Geteuid() == 0 {
		args = append([]string{"--no-sandbox"}, args...) // the sandbox does not work as root
	}
	browsing, stop := context.WithCancel(ctx)
	browser := exec.CommandContext(browsing, chromium, args...)
	// Chromium's child processes also write to the profile, so they must end before it is removed.
	// They inherit the pipe of Stderr, and Wait returns only when all of them have closed it.
	browser.SysProcAttr, browser.Stderr = &syscall.SysProcAttr{Setpgid: true}, io.Discard
	browser.Cancel = func() error { return syscall.Kill(-browser.Process.Pid, syscall.SIGKILL) }
	browser.WaitDelay = time.Minute
	if err := browser.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { stop(); _ = browser.Wait() }()
	for _, value := range []string{"first", "second", "restarted"} {
		// The second is written when the page shows the first: the consumer is waiting.
		if value == "restarted" {
			if err := broker.Restart(); err != nil {
				t.Fatal(err)
			}
		}
		if err := c.Produce(ctx, "typescript", client.Record{Key: []byte("u1"), Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
		for text := ""; !strings.Contains(text, "u1 "+value); {
			select {
			case text = <-seen:
			case <-ctx.Done():
				t.Fatalf("the page never showed %q, but %q", value, text)
			}
		}
	}
}

// bundle builds the page's program with the commands of docs/develop/clients.md.
func bundle(ctx context.Context, t *testing.T, dir, address string) {
	t.Helper()
	script := quickStart(t, dir, clientsPage, "Web page", address)
	cmd := exec.CommandContext(ctx, "sh", "-c", script)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
}
