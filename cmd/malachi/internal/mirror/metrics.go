package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/telemetry"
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

// openMetrics starts the export over OTLP if the environment asks for it.
func (r *runner) openMetrics(ctx context.Context) (*telemetry.Copier, error) {
	host, _ := os.Hostname() // the process ID alone must do otherwise
	cfg := telemetry.Config{Version: version.Number(), Instance: fmt.Sprintf("%s/%d", host, os.Getpid())}
	return telemetry.NewCopier(ctx, cfg, slog.New(slog.NewTextHandler(r.log.w, nil)), func() telemetry.CopierTotals {
		t := r.sum()
		return telemetry.CopierTotals{
			Records: t.records, Bytes: t.bytes, ClampedTimestamps: t.clamped, LagOffsets: t.behind, Lag: t.lag,
			Topics: t.topics, SkippedTopics: t.failed, StoppedPartitions: t.stopped,
		}
	})
}

// identifyCluster gives pushed metrics the cluster label that the brokers give theirs.
func (r *runner) identifyCluster(ctx context.Context, metrics *telemetry.Copier) {
	for metrics.NeedsCluster() && ctx.Err() == nil {
		id, err := r.readIdentity(ctx)
		if err == nil {
			metrics.Identify(id)
			return
		}
		if !isTemporary(err) {
			r.log.warn(ctx, "the metrics name no cluster, so the dashboards omit them: set the brokers' cluster_name, "+
				"or malachi.cluster in OTEL_RESOURCE_ATTRIBUTES", err)
			return
		}
		await(ctx, nil, interval)
	}
}

// readIdentity asks for the cluster's ID only if it has no name, because the ID needs the role
// "view".
func (r *runner) readIdentity(ctx context.Context) (telemetry.Identity, error) {
	me, err := session.Call(ctx, r.here, "read the cluster's name", r.here.Access().WhoAmI, &v1.WhoAmIRequest{})
	if err != nil || me.GetClusterName() != "" {
		return telemetry.Identity{ClusterName: me.GetClusterName()}, err
	}
	status, err := session.Call(ctx, r.here, "read the cluster's ID", r.here.Admin().GetClusterStatus,
		&v1.GetClusterStatusRequest{})
	return telemetry.Identity{ClusterID: status.GetClusterId()}, err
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

func (r *runner) serveMetrics(ctx context.Context, listener net.Listener, metrics http.Handler) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.Handle("GET /metrics", metrics)
	server := &http.Server{Handler: mux, ReadTimeout: interval, WriteTimeout: interval, IdleTimeout: time.Minute}
	context.AfterFunc(ctx, func() { _ = server.Close() }) // the command is ending
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		r.log.warn(ctx, "--metrics has stopped", err) // the copy goes on
	}
}
