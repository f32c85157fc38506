package fetch

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// cutOff is a broker whose linearizable reads fail. Its probe may not have noticed yet.
type cutOff struct {
	*fakes
	contact error
}

func (c cutOff) CheckContact(string) error { return c.contact }
func (cutOff) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return nil, storage.ErrUnavailable
}

func (f *fakes) openSegment(t *testing.T) {
	r := f.topic.Owners()[0]
	f.apply(t, &metadata.OpenSegment{
		TopicName: "t", Topic: f.topic.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(),
		Nonce: metadata.Nonce{9, byte(r.NextSegment)}, Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1,
		PrimaryBoot: 1, Header: []byte("h"), Time: 5,
	})
}

// sealedFakes has records 0 to 3, of which the first two are in a sealed segment. No segment is
// open.
func sealedFakes(t *testing.T) *fakes {
	f := newFakes(t)
	f.add(t, 2)
	f.add(t, 2)
	f.committed, f.written = 4, 4
	f.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: f.topic.UID, Segment: f.topic.Owners()[0].Open.ID, Nonce: metadata.Nonce{8}, End: 2,
		DataBytes: 100, Digest: 1, Holders: []storage.BrokerID{1}, Time: 4, Reason: metadata.SealSize,
	})
	return f
}

func cursorAt(t *testing.T, topic *metadata.Topic, offsets ...storage.Offset) string {
	f := metadata.Lineage{Topic: topic}.Beginning()
	for i, offset := range offsets {
		f.Positions[i].Offset = offset
	}
	token, err := f.Token()
	if err != nil {
		t.Fatal(err)
	}
	return token
}

func (f *fakes) recreate(t *testing.T, ranges int) {
	f.apply(t, &metadata.DeleteTopic{Name: "t", Nonce: metadata.Nonce{6}, Time: 5})
	f.apply(t, &metadata.CreateTopic{
		Nonce: metadata.Nonce{7}, UID: storage.TopicUID{2}, Name: "t", InitialRanges: ranges, Time: 5,
	})
}

func TestStaleBrokerRefusesNoValidCursor(t *testing.T) {
	inv.Covers(t, "INV-C15")
	for name, change := range map[string]func(*testing.T, *fakes) (cursor string){
		"a segment was opened": func(t *testing.T, f *fakes) string {
			f.openSegment(t)
			return cursorAt(t, f.topic, 3)
		},
		"the topic was created again": func(t *testing.T, f *fakes) string {
			f.recreate(t, 1)
			f.openSegment(t)
			return cursorAt(t, f.topic, 3)
		},
		"a start position in a topic that was created again": func(t *testing.T, f *fakes) string {
			f.recreate(t, 1)
			f.openSegment(t)
			return ""
		},
		"a corrupt replica was replaced": func(t *testing.T, f *fakes) string {
			f.openSegment(t)
			f.rolls = func() error {
				if f.topic != f.fresh {
					return storage.ErrCorrupt
				}
				return nil
			}
			return cursorAt(t, f.topic, 0)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := sealedFakes(t)
			stale := f.topic
			req := &v1.FetchRequest{Topic: "t", Cursor: change(t, f)}
			f.topic, f.fresh = stale, f.topic

			s := f.service()
			s.deps.Topics = cutOff{fakes: f}
			if _, err := s.Fetch(t.Context(), req); err == nil || reasonOf(err) != v1.Reason_UNAVAILABLE {
				t.Errorf("%s, without a quorum: %v", name, err)
			}
			page, err := f.service().Fetch(t.Context(), req)
			if err != nil || page.GetCursor() != cursorAt(t, f.fresh, 4) {
				t.Errorf("%s: got %v, %v; want a cursor at offset 4", name, page, err)
			}
		})
	}
}

func TestIsolatedBrokerReturnsNoEmptyPage(t *testing.T) {
	inv.Covers(t, "INV-C15")
	f := sealedFakes(t)
	s := f.service()
	s.deps.Topics = cutOff{f, storage.ErrUnavailable}
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: cursorAt(t, f.topic, 0)})
	if err != nil || len(page.GetRecords()) != 2 {
		t.Fatalf("the records that it has: %v, %v", page, err)
	}
	if page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()}); !errors.Is(err,
		storage.ErrUnavailable) {
		t.Errorf("after them: %v, %v", page, err)
	}
}

func TestNearestCursorMovesOnePosition(t *testing.T) {
	f := sealedFakes(t)
	f.recreate(t, 2)
	f.openSegment(t)
	_, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: cursorAt(t, f.topic, 4, 9)})
	if _, _, detail, _ := rpc.Describe(err); detail.GetMetadata()["nearest_cursor"] != cursorAt(t, f.topic, 4, 0) {
		t.Errorf("got %v: %v, want the nearest cursor at offset 4", err, detail)
	}
}

// changesOnWatch applies a change just before the subscription, which therefore never fires.
type changesOnWatch struct{ *fakes }

func (c changesOnWatch) Changed(storage.TopicUID) (<-chan struct{}, func()) {
	c.topic = c.fresh
	return nil, func() {}
}

func TestChangeBeforeTheWatchIsSeen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := sealedFakes(t)
		stale := f.topic
		f.openSegment(t)
		f.topic, f.fresh = stale, f.topic
		s := f.service()
		s.deps.Topics = changesOnWatch{f}
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: cursorAt(t, stale, 2), WaitMs: 500})
		if err != nil || len(page.GetRecords()) != 2 {
			t.Errorf("got %v, %v; want 2 records", page, err)
		}
	})
}

func TestSeekSkipsExpiredSegments(t *testing.T) {
	f := sealedFakes(t)
	f.apply(t, &metadata.AdvanceStart{
		TopicName: "t", Topic: f.topic.UID, Range: f.topic.Owners()[0].ID, Start: 2, Time: 6,
	})
	f.readErr = storage.ErrUnavailable // its replicas are deleted
	start := &v1.StartPosition{At: &v1.StartPosition_Time{Time: rpc.Timestamp(1)}}
	res, err := f.service().GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t", Start: start})
	if err != nil || res.GetCursor() != cursorAt(t, f.topic, 2) {
		t.Errorf("got %v, %v; want a cursor at offset 2", res, err)
	}
}

func TestAllowStaleResolvesOnlyThePast(t *testing.T) {
	f := sealedFakes(t)
	s := f.service()
	s.deps.Topics = cutOff{f, storage.ErrUnavailable}
	req := &v1.GetCursorRequest{Topic: "t", AllowStale: true}
	if res, err := s.GetCursor(t.Context(), req); err != nil || res.GetCursor() != cursorAt(t, f.topic, 0) {
		t.Errorf("earliest: %v, %v", res, err)
	}
	req.Start = &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}
	if res, err := s.GetCursor(t.Context(), req); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("latest: %v, %v", res, err)
	}
}
