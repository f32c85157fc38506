package wire

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// A proxy may confirm the upgrade, and then close the connection or drop its data.
func TestBrokenStreamIsRetriedRarelyAndLoggedOnce(t *testing.T) {
	for name, afterUpgrade := range map[string]func(io.Reader){
		"closed at once": func(io.Reader) {},
		"closed later":   func(r io.Reader) { _, _ = r.Read(make([]byte, 1)) },
		"silent":         func(r io.Reader) { _, _ = io.Copy(io.Discard, r) },
	} {
		synctest.Test(t, func(t *testing.T) {
			var upgrades atomic.Int64
			proxy := func(conn net.Conn) {
				defer func() { _ = conn.Close() }()
				if req, err := http.ReadRequest(bufio.NewReader(conn)); err == nil && req.Method == http.MethodGet {
					upgrades.Add(1)
					_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\n\r\n")
					afterUpgrade(conn)
				}
			}
			dial := func(context.Context, string, string) (net.Conn, error) {
				near, far := net.Pipe()
				go proxy(far)
				return near, nil
			}
			address := func(storage.BrokerID) (string, bool) { return "follower:1", true }
			var log bytes.Buffer
			link := &Link{
				Peers: rpc.NewPeers(address, &http.Transport{DialContext: dial}), Work: tasks.NewGroup(),
				Logger: slog.New(slog.NewTextHandler(&log, nil)), To: 2,
			}
			for start := time.Now(); time.Since(start) < 2*maxUpgradeRetry; synctest.Sleep(time.Second) {
				done := make(chan struct{})
				link.Ship(nil, func([]*intrav1.SegmentAnswer, error) { close(done) })
				<-done
			}
			link.Work.Stop()
			if n := upgrades.Load(); n < 2 || n > 10 || strings.Count(log.String(), "\n") != 1 {
				t.Errorf("%s: %d upgrades, and this log:\n%s", name, n, &log)
			}
		})
	}
}
