package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/host/machine"
)

// totals sum up a copier.
type totals struct {
	records, bytes, clamped uint64
	behind                  int64
	topics, stopped, failed int
	lag                     time.Duration // the highest
}

func (r *runner) sum() (t totals) {
	r.view(func() {
		t = totals{records: r.records, bytes: r.bytes, clamped: r.clamped, topics: len(r.topics)}
		for name, isFailure := range r.skipped {
			if _, exists := r.inSource[name]; isFailure && exists {
				t.failed++
			}
		}
		for p := range r.allParts() {
			report, _ := p.machine.Report() // the stored lag counts until the source is checked
			t.behind += max(report.SourceEnd-p.machine.End(), 0)
			if report.CaughtUp > 0 {
				t.lag = max(t.lag, measureLag(report.CaughtUp))
			}
			if report.Stop != copier.Running {
				t.stopped++
			}
		}
	})
	return t
}

func (t totals) writeMetrics(w io.Writer) {
	for _, m := range []struct {
		name, kind, help string
		value            any
	}{
		{"records_total", "counter", "Records that this process has copied.", t.records},
		{"bytes_total", "counter", "Bytes of the batches that this process has appended.", t.bytes},
		{"clamped_timestamps_total", "counter", "Timestamps that were not between 1970 and 2262.", t.clamped},
		{"lag_offsets", "gauge", "Offsets of the source that the mirrors lack.", t.behind},
		{"lag_seconds", "gauge", "The longest time since a partition had caught up.", t.lag.Seconds()},
		{"topics", "gauge", "Mirrors that are being copied.", t.topics},
		{"skipped_topics", "gauge", "Selected topics that cannot be copied.", t.failed},
		{"stopped_partitions", "gauge", "Partitions that have stopped.", t.stopped},
	} {
		fmt.Fprintf(w, "# HELP %[1]s %[2]s\n# TYPE %[1]s %[3]s\n%[1]s %[4]v\n",
			"malachi_copier_"+m.name, m.help, m.kind, m.value)
	}
}

// listenForMetrics returns a usage error only for a malformed address. A service manager does not
// restart the copier after one, whereas a port that is in use can become free.
func listenForMetrics(ctx context.Context, network machine.Network, address string) (net.Listener, error) {
	listener, err := network.Listen(ctx, address)
	if _, isMalformed := errors.AsType[*net.AddrError](err); isMalformed {
		return nil, exit.Usage("--metrics: %w", err)
	}
	if err != nil {
		return nil, fmt.Errorf("--metrics: %w", err)
	}
	return listener, nil
}

func (r *runner) serveMetrics(ctx context.Context, listener net.Listener) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
		r.sum().writeMetrics(w)
	})
	server := &http.Server{Handler: mux, ReadTimeout: interval, WriteTimeout: interval, IdleTimeout: time.Minute}
	context.AfterFunc(ctx, func() { _ = server.Close() }) // the command is ending
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		r.log.warn(ctx, "--metrics has stopped", err) // the copy goes on
	}
}
