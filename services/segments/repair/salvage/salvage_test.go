package salvage

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

var known = storage.RangeID{Topic: storage.TopicUID{1}}

// survivor holds one replica. The cluster has its range up to offset 10 in segment 0, and a loss
// from offset 15 in segment 1.
type survivor struct {
	current, cached *metadata.View
	held            rangelog.Info
	note            commitnotes.Note
	readErr         error
	dropped         bool
}

func newViews(t *testing.T, lossNonce metadata.Nonce, state metadata.TopicState) (empty, recovered *metadata.View) {
	empty = metadata.New(storage.CurrentLevel).View().
		WithArc(storage.ClusterID{1}, 0, 1, metadata.Arc{Last: math.MaxUint64})
	first := &metadata.Segment{ID: storage.SegmentID{Range: known}, State: metadata.SegmentSealed, End: 10}
	r := &metadata.Range{ID: known, State: metadata.RangeSealed, Restored: true, Sealed: []*metadata.Segment{first}}
	tail := metadata.Segment{ID: storage.SegmentID{Range: known, Seq: 1}, Base: 10}
	r.AppendLostTail(tail, metadata.Extent{End: 15, DataBytes: 100}, 1)
	r.Sealed[1].Loss().Nonce = lossNonce
	for _, seg := range r.Sealed {
		seg.Replicas = []storage.BrokerID{7}
		seg.Quorum, seg.ReplicationFactor, seg.SealReason = 1, 1, metadata.SealOperator
	}
	b := empty.Rebuild(storage.CurrentLevel)
	topic := metadata.Topic{UID: known.Topic, Name: "t", State: state, InitialRanges: 1}
	b.Put(topic.WithRecoveredRanges([]*metadata.Range{r}, 1))
	recovered, err := b.Finish()
	if err != nil {
		t.Fatal(err)
	}
	return empty, recovered
}

func (s *survivor) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := s.cached.TopicByUID(uid)
	return t, t != nil
}

func (s *survivor) ReadAll(context.Context) (*metadata.Catalog, error) {
	return metadata.NewCatalog(s.current)
}

func (s *survivor) Info(storage.SegmentID) (rangelog.Info, error) { return s.held, nil }

func (s *survivor) IsLive(storage.SegmentID) bool { return s.held.State != "sealed" }

func (s *survivor) ListTopic(storage.TopicUID) ([]storage.SegmentID, error) {
	return []storage.SegmentID{s.held.ID}, nil
}

func (s *survivor) ReadRaw(_ storage.SegmentID, _ int64, n int) ([]byte, int64, error) {
	return make([]byte, n), s.held.Bytes, s.readErr
}

func (s *survivor) newKeeper() *Keeper {
	return &Keeper{
		Dir:          Dir{FS: memfs.New(memfs.Options{}), Logger: slog.New(slog.DiscardHandler)},
		ControlPlane: s, Store: s,
		FindNote:     func(commitnotes.Key) commitnotes.Note { return s.note },
		DiscardIndex: func(storage.SegmentID) {},
		Drop: func(context.Context, storage.SegmentID) error {
			s.dropped = true
			return nil
		},
	}
}

func listSaved(k *Keeper) (from []storage.Offset) {
	entries, _ := k.Dir.FS.List(DirName)
	for _, e := range entries {
		if at, ok := ParseSegmentFile(e.Name); ok {
			from = append(from, at)
		}
	}
	return from
}

func replica(r storage.RangeID, seq uint32, base storage.Offset, end storage.End) rangelog.Info {
	return rangelog.Info{ID: storage.SegmentID{Range: r, Seq: seq}, Base: base, End: end, Written: end, Bytes: 100}
}

func TestOnlyOmittedRecordsAreSaved(t *testing.T) {
	inv.Covers(t, "INV-F4", "INV-R8")
	empty, recovered := newViews(t, metadata.Nonce{}, metadata.TopicActive)
	_, resolved := newViews(t, metadata.Nonce{1}, metadata.TopicActive)
	_, deleted := newViews(t, metadata.Nonce{}, metadata.TopicDeleting)
	otherRange, otherTopic := storage.RangeID{Topic: known.Topic, Seq: 5}, storage.RangeID{Topic: storage.TopicUID{2}}
	for name, c := range map[string]struct {
		survivor
		saved     []storage.Offset
		protected bool // Protect alone saves it
		moved     bool
	}{
		"an unacknowledged tail": {survivor: survivor{held: replica(known, 0, 0, 20)}},
		"no more than remains":   {survivor: survivor{held: replica(known, 1, 10, 15)}},
		"more than remains":      {survivor{held: replica(known, 1, 10, 20)}, []storage.Offset{15}, true, false},
		"a later segment":        {survivor{held: replica(known, 2, 20, 30)}, []storage.Offset{20}, true, true},
		"an unknown range":       {survivor{held: replica(otherRange, 0, 0, 5)}, []storage.Offset{0}, false, true},
		"an unknown topic":       {survivor{held: replica(otherTopic, 0, 0, 5)}, []storage.Offset{0}, false, true},
		"an empty replica":       {survivor: survivor{held: replica(otherTopic, 0, 0, 0)}},
		"a stale cache":          {survivor: survivor{current: recovered, cached: empty, held: replica(known, 0, 0, 10)}},
		"a declared loss":        {survivor: survivor{current: resolved, cached: resolved, held: replica(known, 1, 10, 20)}},
		"a segment after a seal": {
			survivor{current: resolved, cached: resolved, held: replica(known, 2, 15, 30)},
			[]storage.Offset{15}, true, true,
		},
		"a deleted topic": {survivor: survivor{current: deleted, cached: empty, held: replica(known, 2, 20, 30)}},
	} {
		if c.current == nil {
			c.current, c.cached = recovered, recovered
		}
		k := c.newKeeper()
		if err := k.Protect(c.held.ID); err != nil || (listSaved(k) != nil) != c.protected {
			t.Errorf("%s: Protect saved %v: %v", name, listSaved(k), err)
		}
		err := k.Collect(t.Context(), []storage.SegmentID{c.held.ID})
		if err != nil || !slices.Equal(listSaved(k), c.saved) || c.dropped != c.moved {
			t.Errorf("%s: saved %v, dropped %v: %v", name, listSaved(k), c.dropped, err)
		}
		if strings.Contains(k.Dir.Advise(), "`malachi maintenance delete ") != (c.saved != nil) {
			t.Errorf("%s: the advice is %q", name, k.Dir.Advise())
		}
	}
}

func TestReplicaStaysIfItCannotBeSaved(t *testing.T) {
	inv.Covers(t, "INV-F4")
	_, recovered := newViews(t, metadata.Nonce{}, metadata.TopicActive)
	s := &survivor{
		current: recovered,
		cached:  recovered,
		held:    replica(known, 2, 20, 30),
		readErr: errors.New("I/O error"),
	}
	k := s.newKeeper()
	if k.Protect(s.held.ID) == nil || k.Collect(t.Context(), []storage.SegmentID{s.held.ID}) == nil ||
		s.dropped || listSaved(k) != nil {
		t.Errorf("saved %v, dropped %v", listSaved(k), s.dropped)
	}
}

func TestSavedRecordsAreFoundByUIDAndByName(t *testing.T) {
	dir, id := (&survivor{}).newKeeper().Dir, storage.SegmentID{Range: known}
	file := segmenttest.Build(t, id, 0, 1).File
	h, _, err := segment.ParseHeader(file)
	saved := &metadata.Topic{UID: known.Topic, Name: "renamed"}
	if err := errors.Join(err, dir.CheckAbsent(saved), dir.Save(nameSegmentFile(id, 0), file)); err != nil {
		t.Fatal(err)
	}
	for topic, want := range map[*metadata.Topic]error{
		saved: storage.ErrConflict,
		{UID: storage.TopicUID{2}, Name: h.Topic}: storage.ErrConflict,
		{UID: storage.TopicUID{2}, Name: "other"}: nil,
	} {
		if err := dir.CheckAbsent(topic); !errors.Is(err, want) {
			t.Errorf("topic %s: %v, want %v", topic.Name, err, want)
		}
	}
}
