// Package manifests backs up a cluster's metadata to its buckets, so that a restore can interpret
// the objects there. A topic's coordinator writes its manifest after changes. An uploader also
// writes one unless it knows of one with the segment's range, so no object precedes its manifest.
//
// The schema registry is backed up to every bucket: after it changes, and before an upload.
//
// The users are backed up, sealed, only to the default bucket.
//
// Consumer group positions are backed up only to the bucket of the topic's policy. A restore from
// another bucket yields older positions.
//
// Buckets that a topic used before also receive its manifests, because a restore may start from
// them. A manifest that is newer than the topic's metadata means that the cluster was rolled back,
// and the bucket is relinquished.
//
// Run owns the goroutines. No mutex is held during I/O. After a crash, manifests are written again.
package manifests

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Config of a Service.
type Config struct {
	// EphemeralAddress is set if the broker's RPC address changes on restart and must not be
	// published.
	EphemeralAddress bool
	// RewriteInterval is the interval for verifying unchanged backups, in case the store has lost
	// or damaged them.
	RewriteInterval time.Duration
	// AdminKeys are this broker's. It seals the users only for those.
	AdminKeys []access.KeyHash
}

// ControlPlane provides linearizable reads, so that a deposed leader cannot write different content
// under the same version.
type ControlPlane interface {
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	ReadState(context.Context) (*root.State, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadGroups(
		ctx context.Context, topic, prefix, after string, limit int,
	) (groups []controlplane.NamedGroup, more bool, err error)
	// CachedGroupsOf returns a topic's consumer groups by name. They may be stale.
	CachedGroupsOf(storage.TopicUID) []controlplane.NamedGroup
	CachedDrainingGroups(storage.TopicUID) (_ []controlplane.NamedGroup, isDraining bool)
	WatchGroupsByTopic() *watch.Watcher
	CachedKafkaGroup(name string) membership.Record
	CachedSchemas() *registry.Table
	ReadSchemas(context.Context) (*registry.Table, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	// OnSynced is called after the manifests of a topic with expired segments are synced. start
	// returns a range's start offset according to a bucket's manifest, or 0 if unknown.
	OnSynced func(
		ctx context.Context, t *metadata.Topic, start func(bucket string, r storage.RangeID) storage.Offset,
	) error
	Logger *slog.Logger
}

// Service writes the manifests that this broker is responsible for.
type Service struct {
	cfg      Config
	deps     Deps
	log      *slog.Logger
	topics   *topics.View
	buckets  *buckets.Buckets
	syncer   syncer
	failures failures
	// Deletions and bucket moves have their own queues, so that they never delay a backup.
	syncs, removals, moves workQueue
	ensuring               singleflight.Group // see EnsureManifest
	checkedUsers           atomic.Pointer[checkedUsers]
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	return &Service{
		cfg: cfg, deps: deps, log: deps.Logger, topics: deps.Topics, buckets: deps.Buckets,
		syncer: syncer{
			failedRemovals: map[storage.TopicUID]*pause.Breaker{},
			synced:         map[storage.TopicUID]map[root.Location]manifestState{},
			written:        map[storage.TopicUID]map[root.Location]manifestState{},
			flushed:        map[root.Location]bool{},
			others:         map[root.Location]clusterState{},
			schemas:        map[root.Location]manifestState{},
			groups:         map[storage.TopicUID]*groupBackup{},
		},
	}
}
