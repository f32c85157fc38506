package admin

import (
	"context"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
)

const (
	// assessInterval is the pause between assessments, and assessTimeout limits one.
	assessInterval = 10 * time.Second
	assessTimeout  = 20 * time.Second
	// assessIdleTimeout is how long the assessments continue after the last collection of metrics.
	assessIdleTimeout = 5 * time.Minute
)

// HealthWatch assesses the cluster's health for the metrics. That calls all brokers, so only one of
// them does it, in the background, and only while its metrics are collected.
type HealthWatch struct {
	service    *Service
	isReporter func() bool

	requests chan struct{}
	latest   atomic.Pointer[v1.ClusterHealth]
}

// NewHealthWatch returns a watch that assesses the cluster while isReporter returns true.
func NewHealthWatch(s *Service, isReporter func() bool) *HealthWatch {
	return &HealthWatch{service: s, isReporter: isReporter, requests: make(chan struct{}, 1)}
}

// Latest returns a recent assessment, or nil if this broker has none. It does not block.
func (w *HealthWatch) Latest() *v1.ClusterHealth {
	tasks.Signal(w.requests).Wake()
	return w.latest.Load()
}

// Run serves the requests of Latest until ctx is done.
func (w *HealthWatch) Run(ctx context.Context) {
	for {
		select {
		case <-w.requests:
			w.assessWhileRequested(ctx)
		case <-ctx.Done():
			return
		}
	}
}

func (w *HealthWatch) assessWhileRequested(ctx context.Context) {
	defer w.latest.Store(nil) // also after a panic, so that no outdated result is reported
	for requested := time.Now(); time.Since(requested) < assessIdleTimeout; {
		w.latest.Store(w.assess(ctx))
		if pause.For(ctx, assessInterval) != nil {
			return
		}
		select {
		case <-w.requests:
			requested = time.Now()
		default:
		}
	}
}

func (w *HealthWatch) assess(ctx context.Context) *v1.ClusterHealth {
	if !w.isReporter() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, assessTimeout)
	defer cancel()
	status, err := w.service.GetClusterStatus(ctx, &v1.GetClusterStatusRequest{IncludeHealth: true})
	if err != nil {
		return &v1.ClusterHealth{} // its state says that the cluster was not checked
	}
	return status.GetHealth()
}
