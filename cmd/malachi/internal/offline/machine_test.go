package offline

import (
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/doctor"
)

func TestFreeSpaceIsComparedWithReserve(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		reserve, free, total uint64
		want                 doctor.Level
	}{
		{0, 1 * gib, 100 * gib, doctor.Fault},
		{0, 3 * gib, 100 * gib, doctor.Warning},
		{0, 50 * gib, 100 * gib, doctor.OK},
		{60 * gib, 50 * gib, 100 * gib, doctor.Fault},
		{60 * gib, 70 * gib, 100 * gib, doctor.Warning},
		{1 << 20, 10 * gib, 100 * gib, doctor.OK},
	} {
		m := hostCheck{cfg: broker.Config{DiskReserve: c.reserve}}
		m.checkFreeSpace(c.free, c.total)
		if m.findings[0].Level != c.want {
			t.Errorf("%+v: got %+v, want the level %v", c, m.findings, c.want)
		}
	}
}

// The ports may belong to a broker that this user cannot detect.
func TestUnreadableDataDirCausesNoPortFaults(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	at := l.Addr().String()
	m := hostCheck{cfg: broker.Config{API: at, Ops: at, RPC: at, Raft: at, Gossip: at}}
	if m.reportPermissionError("data folder", os.ErrPermission) {
		t.Error("the disk of a directory that may not be used is measured")
	}
	m.checkPorts()
	if len(m.findings) != 2 || m.findings[0].Level != doctor.Fault || m.findings[1].Level != doctor.Warning ||
		strings.Contains(m.findings[1].Text, "end what") {
		t.Errorf("got %+v, want a fault, and then a warning", m.findings)
	}
}

// A hung process accepts connections but never responds.
func TestHungBrokerIsDetected(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	works := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/readyz" {
			_, _ = w.Write([]byte("ok\n2 of 3 metadata groups have no leader\n"))
		}
	}))
	defer works.Close()
	hangs, answers := l.Addr().String(), works.Listener.Addr().String()
	for _, c := range []struct {
		at          string
		patience    time.Duration
		ready, seed doctor.Level
		text        string
	}{
		{hangs, time.Millisecond, doctor.Fault, doctor.Warning, "no response"},
		{answers, time.Minute, doctor.Warning, doctor.OK, "no leader"},
	} {
		m := hostCheck{cfg: broker.Config{Ops: c.at, Join: []string{c.at}}, timeout: c.patience}
		m.checkReadiness(t.Context())
		m.checkSeeds(t.Context())
		if len(m.findings) != 2 || m.findings[0].Level != c.ready || !strings.Contains(m.findings[0].Text, c.text) ||
			m.findings[1].Level != c.seed {
			t.Errorf("got %+v, want the levels %v and %v, and the text %q", m.findings, c.ready, c.seed, c.text)
		}
	}
}
