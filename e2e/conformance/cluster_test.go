package conformance

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testport"
	"github.com/malachilog/malachi/services/access"
)

// waitTimeout bounds what a correct SDK does within seconds.
const waitTimeout = 100 * time.Second

// cluster is a set of broker processes that enforce access control.
type cluster struct {
	urls    []string
	brokers []*process.Broker
	key     string // of an admin
	client  *client.Client
}

func (in installation) startCluster(t *testing.T, size int) *cluster {
	t.Helper()
	c := &cluster{key: access.NewKey([32]byte{1})}
	hash, err := access.HashKey(c.key)
	check(t, err)
	var ports [][]string
	var founders []string
	for i := range size {
		ports = append(ports, testport.Reserve(t, 5))
		founders = append(founders, ports[i][2])
		c.urls = append(c.urls, "http://"+ports[i][0])
	}
	for _, p := range ports {
		dir := t.TempDir()
		config := fmt.Sprintf("data: %q\nvnodes: 2\ndisk_reserve: 64MiB\njournal_file_bytes: 16MiB\n"+
			"journal_max_bytes: 256MiB\nadmin_keys: [%q]\nbootstrap_expect: %d\nfounders: [%s]\njoin: [%[4]s]\n",
			filepath.Join(dir, "data"), hash, size, strings.Join(founders, ", "))
		for i, key := range []string{"api", "ops", "rpc", "raft", "gossip"} {
			config += key + ": " + p[i] + "\n"
		}
		c.brokers = append(c.brokers, in.startBroker(t, dir, config))
	}
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	for _, b := range c.brokers {
		_, err := b.Await(ctx)
		check(t, err)
	}
	c.client = openClient(t, c.key, c.urls...)
	waitUntil(t, "every broker votes", func() bool {
		status, err := c.client.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
		for _, g := range status.GetGroups() {
			if len(g.GetVoters()) != size {
				return false
			}
		}
		return err == nil
	})
	return c
}

func (in installation) startBroker(t *testing.T, dir, config string) *process.Broker {
	t.Helper()
	file := filepath.Join(dir, "broker.yaml")
	check(t, os.WriteFile(file, []byte(config), 0o600))
	var log process.Log
	cmd := exec.Command(filepath.Join(in.dir, "malachi"), "server", "--config", file)
	cmd.Stdout, cmd.Stderr = &log, &log
	cmd.SysProcAttr = process.Apart(syscall.SIGKILL)
	b, err := process.Start(cmd, filepath.Join(dir, "ready.json"))
	check(t, err)
	t.Cleanup(func() {
		if b.Kill(); t.Failed() {
			text := log.String()
			t.Logf("a broker's last lines:\n%s", text[max(0, len(text)-1500):])
		}
	})
	return b
}

// openClient has one lane, so that a write to a single range is one batch.
func openClient(t *testing.T, credential string, servers ...string) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{Servers: servers, Lanes: 1, Credential: client.StaticCredential(credential)})
	check(t, err)
	t.Cleanup(func() { _ = c.Close(t.Context()) })
	return c
}

// startProxy forwards to a broker. After the broker has served a call, lose decides from the name
// of its method whether the connection is cut instead of relaying the response.
func startProxy(t *testing.T, broker string, lose func(method string) bool) string {
	t.Helper()
	target, err := url.Parse(broker)
	check(t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	proxy.ModifyResponse = func(res *http.Response) error {
		if res.Request.Method == http.MethodPost && lose(path.Base(res.Request.URL.Path)) {
			return http.ErrAbortHandler
		}
		return nil
	}
	server := httptest.NewServer(proxy)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	return server.URL
}

// activeRanges returns the IDs of the ranges that accept writes.
func (c *cluster) activeRanges(ctx context.Context, topic string) (ids []string, err error) {
	res, err := c.client.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: topic})
	for _, r := range res.GetRanges() {
		if r.GetState() == v1.Range_ACTIVE {
			ids = append(ids, r.GetId())
		}
	}
	return ids, err
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func waitUntil(t *testing.T, what string, done func() bool) {
	t.Helper()
	tick, timeout := time.Tick(20*time.Millisecond), time.After(waitTimeout)
	for !done() {
		select {
		case <-tick:
		case <-timeout:
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}
