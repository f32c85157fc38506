package manifest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// at is the sample topic at a version; its content is another one at each.
func sampleAt(version uint64) *Topic {
	m := sampleTopic()
	m.MetaVersion, m.CreateTime = version, storage.Time(version)
	return m
}

func mustWrite(t *testing.T, b objectstore.Bucket, ms ...Manifest) {
	t.Helper()
	for _, m := range ms {
		if err := Write(t.Context(), b, m); err != nil {
			t.Fatal(err)
		}
	}
}

func put(t *testing.T, b objectstore.Bucket, key string, data []byte) {
	t.Helper()
	if _, err := b.Put(t.Context(), key, objectstore.ContentOf(data), objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
}

func TestKeysRoundTripAndSortByVersion(t *testing.T) {
	last := ""
	for _, v := range []uint64{1, 9, 10, 99_999, 1 << 40, 1<<64 - 1} {
		r := Ref{Cluster: theCluster, Topic: theTopic, Version: v}
		if got, err := ParseKey(theCluster, r.Key()); err != nil || got != r || r.Key() <= last {
			t.Errorf("%s reads as %+v, %v", r.Key(), got, err)
		}
		if err := objectstore.CheckKey("put", r.Key()); err != nil {
			t.Error(err)
		}
		last = r.Key()
	}
	good := Ref{Cluster: theCluster, Version: 5}.Key()
	if r, err := ParseKey(theCluster, good); err != nil || !r.Topic.IsZero() {
		t.Error(r, err)
	}
	for _, bad := range []string{
		"", good + "x", strings.TrimSuffix(good, suffix), strings.Replace(good, "00005", "5", 1),
		strings.Replace(good, "00005", "00000", 1),
		strings.Replace(good, "cluster", "klaster", 1), strings.Replace(good, "/m1/", "/m2/", 1), "x/" + good,
	} {
		if r, err := ParseKey(theCluster, bad); err == nil {
			t.Errorf("%q reads as %+v", bad, r)
		}
	}
	if _, err := ParseKey(storage.ClusterID{1}, good); err == nil {
		t.Error("read as another cluster's")
	}
}

// TestWriteOnce: a version has one content. The same again is success; another is a conflict, and
// changes nothing.
func TestWriteOnce(t *testing.T) {
	inv.Covers(t, "INV-T3")
	s := memstore.New(memstore.Config{})
	m := sampleAt(7)
	mustWrite(t, s, m, m, sampleCluster(), sampleCluster())
	other := sampleAt(7)
	other.Name = "another"
	if err := Write(t.Context(), s, other); !errors.Is(err, storage.ErrConflict) ||
		!strings.Contains(err.Error(), m.Ref().Key()) {
		t.Errorf("another content: %v", err)
	}
	if got, err := Newest(t.Context(), s, theCluster, theTopic); err != nil || got.Name != m.Name {
		t.Errorf("got %v, %v; want the manifest of %s", got, err, m.Name)
	}
	// Another build may write the same content in other bytes: here with an explicit default.
	file := encode(t, sampleAt(8))
	put(t, s, sampleAt(8).Ref().Key(), resealed(1, append(bytes.Clone(file[headBytes:len(file)-4]), 8<<3, 1)))
	mustWrite(t, s, sampleAt(8))
	// What the name holds is damaged: said, and not overwritten.
	file[20] ^= 1
	put(t, s, sampleAt(9).Ref().Key(), file)
	if err := Write(t.Context(), s, sampleAt(9)); !errors.Is(err, storage.ErrCorrupt) ||
		!strings.Contains(err.Error(), sampleAt(9).Ref().Key()) {
		t.Errorf("over a damaged one: %v", err)
	}
}

// An unreadable latest manifest is an error, not a reason to fall back.
func TestNewestToleratesStaleListing(t *testing.T) {
	ctx := t.Context()
	s := memstore.New(memstore.Config{})
	if _, err := Newest(ctx, s, theCluster, theTopic); !errors.Is(err, objectstore.ErrNotFound) {
		t.Fatalf("none: %v", err)
	}
	want := func(version uint64) {
		t.Helper()
		if got, err := Newest(ctx, s, theCluster, theTopic); err != nil || got.MetaVersion != version {
			t.Fatalf("want version %d: %v, %v", version, got, err)
		}
	}
	mustWrite(t, s, sampleAt(2), sampleAt(900), sampleAt(10))
	put(t, s, Ref{Cluster: theCluster, Topic: theTopic, Version: 901}.prefix()+"notes.txt", []byte("a person's"))
	want(900)
	s.Inject(memstore.Fault{Kind: memstore.StaleList, Op: memstore.List})
	mustWrite(t, s, sampleAt(905), sampleAt(921))
	want(921)
	if s.Heal() == 0 {
		t.Fatal("the list was not stale")
	}

	newest := sampleAt(930)
	file := encode(t, newest)
	file[len(file)/2] ^= 4
	put(t, s, newest.Ref().Key(), file)
	if got, err := Newest(ctx, s, theCluster, theTopic); !errors.Is(err, storage.ErrCorrupt) ||
		!strings.Contains(err.Error(), newest.Ref().Key()) {
		t.Errorf("the newest is damaged: %v, %v", got, err)
	}
	if got, err := ReadTopic(ctx, s, Ref{Cluster: theCluster, Topic: theTopic, Version: 921}); err != nil ||
		got.MetaVersion != 921 {
		t.Errorf("the one before, asked for: %v, %v", got, err)
	}
	if vs, err := Versions(ctx, s, Ref{Cluster: theCluster, Topic: theTopic}); err != nil || len(vs) != 6 ||
		vs[5] != 930 || vs[0] != 2 {
		t.Errorf("versions %v, %v", vs, err)
	}
	// One that is another than its name says.
	put(t, s, sampleAt(931).Ref().Key(), encode(t, sampleAt(2)))
	if _, err := Newest(ctx, s, theCluster, theTopic); !errors.Is(err, storage.ErrCorrupt) ||
		!strings.Contains(err.Error(), sampleAt(931).Ref().Key()) {
		t.Errorf("under another's name: %v", err)
	}
	// One that is too large to be one is not fetched.
	put(t, s, sampleAt(932).Ref().Key(), make([]byte, MaxBytes+1))
	if _, err := Newest(ctx, s, theCluster, theTopic); !errors.Is(err, storage.ErrCorrupt) ||
		!strings.Contains(err.Error(), sampleAt(932).Ref().Key()) {
		t.Errorf("too large: %v", err)
	}
}

// A store failure is an error, never an older manifest or "not found".
func TestUnknownIsNotAbsent(t *testing.T) {
	for _, f := range []memstore.Fault{
		{Op: memstore.List}, {Op: memstore.Get}, {Op: memstore.Get, Prefix: sampleAt(9).Ref().Key()},
	} {
		for _, kind := range []memstore.FaultKind{
			memstore.Internal500, memstore.Denied403, memstore.Throttle503, memstore.Expired403,
		} {
			s := memstore.New(memstore.Config{})
			mustWrite(t, s, sampleAt(3), sampleAt(4))
			f.Kind = kind
			s.Inject(f)
			got, err := Newest(t.Context(), s, theCluster, theTopic)
			if s.Heal() == 0 {
				t.Fatal("no fault")
			}
			if err == nil || errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("%+v: got %v, %v; want not ErrNotFound and not ErrCorrupt", f, got, err)
			}
		}
	}
	for _, kind := range []memstore.FaultKind{memstore.WrongBody, memstore.ShortBody} {
		for _, bare := range []bool{false, true} {
			s := memstore.New(memstore.Config{NoChecksums: bare})
			mustWrite(t, s, sampleAt(3), sampleAt(4))
			s.Inject(memstore.Fault{Kind: kind, Op: memstore.Get})
			if got, err := Newest(t.Context(), s, theCluster, theTopic); err == nil || s.Heal() == 0 {
				t.Errorf("fault %d: %v", kind, got)
			}
		}
	}
	// Listed, and then gone.
	s := memstore.New(memstore.Config{})
	mustWrite(t, s, sampleAt(3))
	s.Inject(memstore.Fault{Kind: memstore.StaleList, Op: memstore.List})
	s.Delete(t.Context(), []string{sampleAt(3).Ref().Key()})
	if _, err := Newest(t.Context(), s, theCluster, theTopic); !errors.Is(err, objectstore.ErrUnavailable) ||
		errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("listed and gone: %v", err)
	}
}

func TestWriteIsExactUnderStoreFaults(t *testing.T) {
	inv.Covers(t, "INV-T9")
	m := sampleAt(5)
	file := encode(t, m)
	for _, kind := range []memstore.FaultKind{
		memstore.Throttle503, memstore.Internal500, memstore.Denied403, memstore.Conflict409, memstore.Precondition412,
		memstore.HangBefore,
		memstore.HangAfterHeaders, memstore.LostReply, memstore.WrongBody, memstore.Delayed,
	} {
		for _, times := range []int{1, 3, 0} {
			for _, before := range []bool{false, true} {
				synctest.Test(t, func(t *testing.T) {
					s := memstore.New(memstore.Config{})
					b := retry.Wrap(s, retry.Config{IdleTimeout: 5 * time.Second})
					if before {
						mustWrite(t, s, m)
					}
					s.Inject(memstore.Fault{Kind: kind, Op: memstore.Put, Times: times})
					ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
					defer cancel()
					err := Write(ctx, b, m)
					if s.Heal() == 0 {
						t.Fatalf("fault %d did not happen", kind)
					}
					s.Reveal()
					var got []byte
					if body, _, gerr := s.Get(context.Background(), m.Ref().Key(), objectstore.Whole); gerr == nil {
						if got, gerr = io.ReadAll(body); gerr != nil {
							t.Fatal(gerr)
						}
						body.Close()
					}
					if (err == nil && !bytes.Equal(got, file)) || (before && !bytes.Equal(got, file)) {
						t.Errorf("fault %d, %d times, there before %v: error %v, %d bytes of %d are there",
							kind, times, before, err, len(got), len(file))
					}
					if err == nil && kind == memstore.Denied403 && times == 0 {
						t.Error("written without access")
					}
					if err := b.Close(); err != nil {
						t.Error(err)
					}
				})
			}
		}
	}
}

// Topics are listed once across pages, and unparsable keys are reported.
func TestTopics(t *testing.T) {
	s := memstore.New(memstore.Config{})
	for i := range 3 {
		for v := range 700 {
			put(t, s, Ref{Cluster: theCluster, Topic: storage.TopicUID{byte(i + 1)}, Version: uint64(v + 1)}.Key(),
				[]byte("x"))
		}
	}
	mustWrite(t, s, sampleCluster())
	stray := Prefix(theCluster) + "readme"
	put(t, s, stray, []byte("x"))
	put(t, s, Ref{Cluster: storage.ClusterID{0xff}, Topic: storage.TopicUID{9}, Version: 1}.Key(), []byte("x"))
	topics, strange, err := Topics(t.Context(), s, theCluster)
	if err != nil || len(topics) != 3 || topics[0] != (storage.TopicUID{1}) || topics[2] != (storage.TopicUID{3}) ||
		len(strange) != 1 || strange[0] != stray {
		t.Errorf("got %v, %v, %v; want topics 1 to 3, and the stray key %v", topics, strange, err, stray)
	}
	if c, err := NewestCluster(t.Context(), s, theCluster); err != nil || c.Version != sampleCluster().Version {
		t.Errorf("got %v, %v; want the sample's version", c, err)
	}
}

// endless says of every page that there is more, and goes nowhere.
type endless struct{ *memstore.Store }

func (e endless) List(ctx context.Context, prefix, _ string, limit int) (objectstore.Page, error) {
	page, err := e.Store.List(ctx, prefix, "", limit)
	page.More = true
	return page, err
}

func TestStuckPaginationIsAnError(t *testing.T) {
	for _, there := range []int{0, 2} {
		b := endless{memstore.New(memstore.Config{})}
		for v := range there {
			mustWrite(t, b, sampleAt(uint64(v)+7))
		}
		_, beyond := HighestAbove(t.Context(), b, sampleAt(6).Ref())
		_, newest := Newest(t.Context(), b, theCluster, theTopic)
		_, _, topics := Topics(t.Context(), b, theCluster)
		for what, err := range map[string]error{"beyond": beyond, "newest": newest, "topics": topics} {
			if !errors.Is(err, objectstore.ErrUnavailable) {
				t.Errorf("%s, with %d objects: %v", what, there, err)
			}
		}
	}
}
