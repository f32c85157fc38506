package tier

import (
	"context"
	"flag"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

var foldSeeds = flag.Int("fold-seeds", 4, "number of histories that the folding simulation runs")

// cached returns the broker's view of the metadata, which lags while stale is set. As on a real
// broker, a linearizable read or a proposal makes it catch up.
func (b *broker) cached() *metadata.View {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stale != nil {
		return b.stale
	}
	return b.machine.View()
}

func (b *broker) refresh() { b.do(func() { b.stale = nil }) }

func (b *broker) CachedTopics(uint32) (out []*metadata.Topic) {
	b.cached().Topics(func(t *metadata.Topic) bool { out = append(out, t); return true })
	return out
}

func (b *broker) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return b.cached().ActiveTopic(uid)
}

func (b *broker) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := b.cached().TopicByUID(uid)
	return t, t != nil
}

func (b *broker) ObsoleteReason(n metadata.Name) (string, storage.Time) {
	return b.cached().ObsoleteReason(n)
}

func (b *broker) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	b.refresh()
	return b.world.ReadTopic(ctx, name)
}

func (b *broker) Tier(ctx context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	b.refresh()
	return b.world.Tier(ctx, cmd)
}

// fetcher returns the fetch service of a broker that reads all segments from the bucket.
func (b *broker) fetcher() *fetch.Service {
	from := bucketReader{broker: b}
	return fetch.New(fetch.Deps{
		Self: b.id, Topics: from, Replicas: from, ReadFolded: b.service.Buckets.Page,
		Blocked: func(storage.RangeID) string { return "" },
	})
}

func earliest() *v1.StartPosition {
	return &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}
}

// bucketReader implements fetch.Topics, and fetch.Replicas for uploaded segments.
type bucketReader struct {
	*broker
	fetch.Replicas // nil: no segment is open
}

func (r bucketReader) CachedTopic(name string) (*metadata.Topic, bool) {
	t, _ := r.cached().Topic(name)
	return t, t != nil
}

func (bucketReader) CheckContact(string) error { return nil }

func (bucketReader) Changed(storage.TopicUID) (<-chan struct{}, func()) { return nil, func() {} }

func (bucketReader) Watch(*metadata.Segment, storage.End, chan<- struct{}) func() { return func() {} }

func (r bucketReader) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	got, err := r.service.Buckets.Read(ctx, seg, from, seg.End, maxBytes, alloc)
	return got, seg.End, err
}

func (r bucketReader) OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error) {
	return r.service.Buckets.OffsetAt(ctx, seg, at)
}
