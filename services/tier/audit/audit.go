// Package audit checks that uploaded objects exist and are intact, and repairs those that are not.
//
// Each object is scrubbed daily, and periodically read in full if the store has no checksums. A
// broker also verifies an object before it evicts its replica (VerifyObject). A broker with a valid
// replica removes a bad object from the metadata, which triggers a new upload. Without such a
// replica the object is kept, because it may be the only data left. A corrupt footer is rebuilt
// from the object's own batches.
//
// Pages are verified daily. The objects of folded segments are compared with listings instead, at a
// fixed request rate.
//
// Run owns the goroutines. No mutex is held during I/O. Findings are kept in memory and
// rediscovered after a restart.
package audit

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/services/tier/upload"
	"github.com/malachilog/malachi/storage"
)

// ControlPlane removes bad objects from the metadata.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	// ReadState is a linearizable read of the cluster state.
	ReadState(context.Context) (*root.State, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	Upload       *upload.Service
	Fold         *fold.Service
	ControlPlane ControlPlane
	// Check verifies the local replica of a sealed segment against the metadata.
	Check func(*metadata.Segment) error
	// SeeObject asks another broker: see Service.SeeObject.
	SeeObject func(
		ctx context.Context, b storage.BrokerID, id storage.SegmentID, attempt uint32, replace bool,
	) (bool, error)
	Logger *slog.Logger
}

// Service audits the objects assigned to this broker.
type Service struct {
	interval time.Duration
	deps     Deps
	log      *slog.Logger
	topics   *topics.View
	buckets  *buckets.Buckets
	missing  missingQueue
	rewrites chan storage.SegmentID
	findings findings
	// foldedRound is the start of the last complete round of foldedLoop.
	foldedRound atomic.Int64
}

// New returns a service that scrubs at the given interval. It does no I/O.
func New(interval time.Duration, deps Deps) *Service {
	s := &Service{
		interval: interval,
		deps:     deps,
		log:      deps.Logger,
		topics:   deps.Topics,
		buckets:  deps.Buckets,
		rewrites: make(chan storage.SegmentID, rewriteQueueSize),
		findings: findings{
			recent:  map[string]verifyResult{},
			corrupt: map[storage.SegmentID]uint32{},
			missing: map[storage.SegmentID]uint32{},
		},
		missing: missingQueue{
			ids: make(chan storage.SegmentID, missingQueueSize), tried: map[storage.SegmentID]time.Time{},
		},
	}
	s.foldedRound.Store(time.Now().UnixNano())
	return s
}

// Run audits objects until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "object-check", s.scrubLoop)
	loops.Start(ctx, "folded-object-check", s.foldedLoop)
	loops.Start(ctx, "object-scrub", s.deepScrubLoop)
	loops.Start(ctx, "object-rewrite", s.rewriteLoop)
	loops.Start(ctx, "object-repair", s.repairMissingLoop)
	loops.Wait()
}
