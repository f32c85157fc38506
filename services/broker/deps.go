package broker

import (
	"context"
	"log/slog"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/broker/heaptrim"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Deps are a broker's ways to the outside. The zero value uses the operating system, and discards
// the log. e2e/arch lists the few that are not here, such as certificate files.
type Deps struct {
	Logger *slog.Logger
	// Network carries all TCP connections except those of gossip, and resolves names.
	Network machine.Network
	// Gossip binds the gossip port.
	Gossip membership.ListenFunc
	// Disks hold the data directory and the Raft directory.
	Disks machine.Disks
	// Buckets opens every bucket. The default opens only directories.
	Buckets bucketurl.Opener
	// TrimHeap has the contract of heaptrim.Run, which acts on the whole process.
	TrimHeap func(ctx context.Context, appended func() uint64)
	// SkipStopWait, once it is closed, ends the delay of Config.StopWait. It can be nil.
	SkipStopWait <-chan struct{}
	// ReloadRepairRate, if not nil, returns the current value of Config.EffectiveRepairRate. One
	// goroutine calls it every few seconds.
	ReloadRepairRate func() (uint64, error)
	// ReadReplicas returns the replica count that Config.StatefulSet wants, or 0 if it does not
	// exist. An error is worth a retry if it wraps storage.ErrUnavailable. It can be nil without
	// that setting.
	ReadReplicas func(context.Context) (int, error)
	// UnderTest makes a job's panic end the process, so that the test fails. It also keeps the
	// broker's health independent of how full the host's disk is.
	UnderTest bool
	// InterceptJob is for tests that inject panics, which then do not end the process.
	InterceptJob jobs.Interceptor
	// InitialLevel is for tests that bootstrap a cluster at an earlier feature level.
	InitialLevel storage.Level
}

// WithDefaults returns the effective collaborators.
func (d Deps) WithDefaults() Deps {
	if d.Logger == nil {
		d.Logger = slog.New(slog.DiscardHandler)
	}
	if d.Network == nil {
		d.Network = machine.OSNetwork{}
	}
	if d.Disks == nil {
		d.Disks = machine.OSDisks{}
	}
	if d.TrimHeap == nil {
		d.TrimHeap = heaptrim.Run
	}
	return d
}
