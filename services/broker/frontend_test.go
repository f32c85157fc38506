package broker

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/controlplane"
)

// get waits for the ops port and returns its response.
func get(t *testing.T, url string) (int, string) {
	t.Helper()
	for {
		res, err := http.Get(url)
		if err != nil {
			if t.Context().Err() != nil {
				t.Fatal(err)
			}
			continue
		}
		b, err := io.ReadAll(res.Body)
		if err := errors.Join(err, res.Body.Close()); err != nil {
			t.Fatal(err)
		}
		return res.StatusCode, string(b)
	}
}

func TestWaitingBrokerIsLiveButNotReady(t *testing.T) {
	t.Parallel()
	ports := testport.Reserve(t, 3)
	unresponsive, listenErr := net.Listen("tcp", ports[2])
	if listenErr != nil {
		t.Fatal(listenErr)
	}
	defer unresponsive.Close()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() {
		_, err := Open(ctx, Config{
			Data: t.TempDir(), API: ports[0], Ops: ports[1], RPC: "127.0.0.1:0", Raft: "127.0.0.1:0",
			Gossip: "127.0.0.1:0", Join: []string{ports[2]}, JournalFileBytes: 16 << 20, JournalMaxBytes: 64 << 20,
		}, Deps{UnderTest: true})
		ended <- err
	}()
	if code, text := get(t, "http://"+ports[1]+"/livez"); code != 200 {
		t.Errorf("livez: %d %s", code, text)
	}
	for _, path := range []string{"/readyz", "/startupz"} {
		code, text := get(t, "http://"+ports[1]+path)
		for ; code == 503 && !strings.Contains(text, "no seed responds"); code, text = get(t, "http://"+ports[1]+path) {
			// First discovery round.
			if !strings.Contains(text, "not serving yet: ") {
				t.Fatalf("%s gives no reason: %s", path, text)
			}
		}
		if code != 503 {
			t.Errorf("%s: got %d %s, want status 503", path, code, text)
		}
	}
	if _, text := get(t, "http://"+ports[1]+"/metrics"); !strings.Contains(text, "\nmalachi_ready_ratio 0\n") {
		t.Error("no metric tells that it does not serve")
	}
	c, err := client.New(client.Config{Servers: []string{"http://" + ports[0]}, DeliveryTimeout: time.Second})
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.Admin().ListTopics(t.Context(), &v1.ListTopicsRequest{})
	if e := client.AsError("list", err); e == nil || e.Reason != v1.Reason_UNAVAILABLE ||
		!strings.Contains(e.Message, "no seed responds") {
		t.Errorf("the client got: %v", err)
	}
	for _, path := range []string{"/v1/logs", "/v1/topics/t/records"} { // a 404 would make senders drop their data
		res, err := http.Post("http://"+ports[0]+path, "application/json", http.NoBody)
		if err != nil {
			t.Fatal(err)
		}
		_ = res.Body.Close()
		if res.StatusCode != http.StatusServiceUnavailable || res.Header.Get("Retry-After") == "" {
			t.Errorf("%s: got %s %v, want status 503 with Retry-After", path, res.Status, res.Header)
		}
	}
	cancel()
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("the start ended with %v", err)
	}
	if err := c.Close(t.Context()); err != nil {
		t.Error(err)
	}
}

// With one processor, the goroutines that Run starts get no turn until it blocks.
func TestRequestsWaitForTheCoordinator(t *testing.T) {
	const anyPort = "127.0.0.1:0"
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	b, err := Open(ctx, Config{
		Data: t.TempDir(), API: anyPort, Ops: anyPort, RPC: anyPort, Raft: anyPort, Gossip: anyPort,
		Bootstrap: true, Vnodes: 1, ElectionTimeout: 200 * time.Millisecond, DiskReserve: 1 << 20,
		JournalFileBytes: 16 << 20, JournalMaxBytes: 64 << 20,
	}, Deps{UnderTest: true})
	if err != nil {
		t.Fatal(err)
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	ended := make(chan error, 1)
	go func() { ended <- b.Run(ctx) }()
	<-b.frontend.running
	select {
	case <-b.coord.Running():
	default:
		t.Error("requests are served before the coordinator runs")
	}
	cancel()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}

// This keeps cluster-wide sums correct. A full Raft disk also counts as a full disk.
func TestGaugesCountOnlyLocalWork(t *testing.T) {
	t.Parallel()
	if n := countCoordinatedTopics([]controlplane.VnodeStatus{
		{Topics: 1, Leader: true}, {Topics: 2, HasLeader: true}, {Topics: 4, Leader: true},
	}); n != 5 {
		t.Errorf("it coordinates %d topics", n)
	}
	b := &Broker{}
	b.raftFull.Store(true)
	if !b.isAnyDiskFull() {
		t.Error("no room for the Raft log, and no disk is full")
	}
}
