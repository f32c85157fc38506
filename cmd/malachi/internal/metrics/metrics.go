// Package metrics exports the metrics of a long-running client: at --metrics, and over OTLP if the
// environment asks for it.
package metrics

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/telemetry"
)

const (
	// requestTimeout limits a scrape.
	requestTimeout = 5 * time.Second
	// retryDelay is the pause after the cluster's name could not be read.
	retryDelay = 5 * time.Second
)

// Export describes the metrics of one process.
type Export struct {
	Instruments telemetry.Instruments
	// Address is the value of --metrics, which also serves /livez. It may be empty.
	Address string
	Network machine.Network
	// Session is of the cluster whose label the pushed metrics get.
	Session *session.Session
	// Log gets the failures of the collector, and Warn all others.
	Log  io.Writer
	Warn func(ctx context.Context, what string, err error)
}

// Start exports the metrics until stop is called. It does not wait for the cluster.
func (e Export) Start(ctx context.Context) (stop func(), _ error) {
	host, _ := os.Hostname() // the process ID alone must do otherwise
	cfg := telemetry.Config{Version: version.Number(), Instance: fmt.Sprintf("%s/%d", host, os.Getpid())}
	client, err := telemetry.NewClient(ctx, cfg, slog.New(slog.NewTextHandler(e.Log, nil)), e.Instruments)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	stop = func() {
		cancel()
		running.Wait()
		client.Close(context.WithoutCancel(ctx))
	}
	if e.Address != "" {
		listener, err := e.listen(ctx)
		if err != nil {
			stop()
			return nil, err
		}
		running.Go(func() { e.serve(ctx, listener, client.Handler()) })
	}
	running.Go(func() { e.identifyCluster(ctx, client) })
	return stop, nil
}

// identifyCluster gives pushed metrics the cluster label that the brokers give theirs.
func (e Export) identifyCluster(ctx context.Context, client *telemetry.Client) {
	for client.NeedsCluster() && ctx.Err() == nil {
		id, err := readIdentity(ctx, e.Session)
		if err == nil {
			client.Identify(id)
			return
		}
		if exit.Code(err) != exit.Unavailable {
			e.Warn(ctx, "the metrics name no cluster, so the dashboards omit them: set the brokers' cluster_name, "+
				"or malachi.cluster in OTEL_RESOURCE_ATTRIBUTES", err)
			return
		}
		_ = pause.For(ctx, retryDelay) // the loop ends with ctx
	}
}

// readIdentity asks for the cluster's ID only if it has no name, because the ID needs the role
// "view".
func readIdentity(ctx context.Context, s *session.Session) (telemetry.Identity, error) {
	me, err := session.Call(ctx, s, "read the cluster's name", s.Access().WhoAmI, &v1.WhoAmIRequest{})
	if err != nil || me.GetClusterName() != "" {
		return telemetry.Identity{ClusterName: me.GetClusterName()}, err
	}
	status, err := session.Call(ctx, s, "read the cluster's ID", s.Admin().GetClusterStatus,
		&v1.GetClusterStatusRequest{})
	return telemetry.Identity{ClusterID: status.GetClusterId()}, err
}

// listen returns a usage error only for a malformed address. A service manager does not restart
// the process after one, whereas a port that is in use can become free.
func (e Export) listen(ctx context.Context) (net.Listener, error) {
	listener, err := e.Network.Listen(ctx, e.Address)
	if _, isMalformed := errors.AsType[*net.AddrError](err); isMalformed {
		return nil, exit.Usage("--metrics: %w", err)
	}
	if err != nil {
		return nil, fmt.Errorf("--metrics: %w", err)
	}
	return listener, nil
}

func (e Export) serve(ctx context.Context, listener net.Listener, metrics http.Handler) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.Handle("GET /metrics", metrics)
	server := &http.Server{
		Handler: mux, ReadTimeout: requestTimeout, WriteTimeout: requestTimeout, IdleTimeout: time.Minute,
	}
	context.AfterFunc(ctx, func() { _ = server.Close() }) // the command is ending
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		e.Warn(ctx, "--metrics has stopped", err) // the work goes on
	}
}
