// Package manifests tells the buckets of a cluster what its topics are, so that a restore knows what it finds there. The leader of a topic writes its manifest after changes. An uploader
// writes one if it knows of none that names the range: so nothing of a range is in a bucket before a manifest explains it.
//
// Where consumer groups stand is recorded beside that, in the bucket of their topic's policy only, while they move on: a restore from elsewhere brings them back further behind.
//
// A bucket that a topic has left is told what becomes of the topic, too: a restore may begin there. A manifest of a later version than the topic's own says that this cluster was set back,
// and the bucket is given up.
//
// Run owns the goroutines. No mutex is held over I/O. What it remembers is lost in a crash, and costs a manifest that is written again.
package manifests

import (
	"context"
	"log/slog"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// Config of a Service.
type Config struct {
	// PassingAddress: this broker's RPC address is another one after a restart, so that nobody is to look for it there.
	PassingAddress bool
	// Again is when one is written again though nothing has changed: the store may have lost it.
	Again time.Duration
}

// ControlPlane reads behind everything that was decided before the call: a leader that was deposed must not give a version another content.
type ControlPlane interface {
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	ReadState(context.Context) (*root.State, error)
	ReadGroups(ctx context.Context, topic, prefix, after string, limit int) (groups []controlplane.NamedGroup, more bool, err error)
	// CachedGroups are those of a vnode as they were last applied here.
	CachedGroups(vnode uint32, yield func(controlplane.NamedGroup) bool)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	// Told is called when the buckets of a topic have its manifests. start is where a range starts by the manifest in a bucket; 0: none is known.
	Told   func(ctx context.Context, t *metadata.Topic, start func(bucket string, r storage.RangeID) storage.Offset) error
	Logger *slog.Logger
}

// Service writes the manifests that are this broker's to write.
type Service struct {
	cfg     Config
	deps    Deps
	log     *slog.Logger
	topics  *topics.View
	buckets *buckets.Buckets
	settler settler
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	return &Service{
		cfg: cfg, deps: deps, log: deps.Logger, topics: deps.Topics, buckets: deps.Buckets,
		settler: settler{queues: map[root.Place]*queue{}, topics: map[storage.TopicUID]*settling{}, written: map[storage.TopicUID]map[root.Place]written{}, groups: map[storage.TopicUID]*places{}},
	}
}
