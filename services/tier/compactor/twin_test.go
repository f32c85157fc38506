package compactor_test

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// record is what a consumer sees. The key is empty if there is none.
type record struct {
	id, key, value, header string
	time, appended         int64
	tombstone              bool
}

// written is a record of the twin.
type written struct {
	record
	segment storage.SegmentID
	offset  storage.Offset
	erasure uint64 // the ID, if it is a marker
	lost    bool   // it is a lost marker, whose erasure continues
}

// fixture is a topic, and its twin that is never compacted.
type fixture struct {
	*World
	uid     storage.TopicUID
	twin    []written // in the order of each key
	serial  uint64
	codec   batch.Codec
	expires bool // a tombstone may be removed
	shrinks bool // compaction is or was on
}

const name = "carts"

func bubble(t *testing.T, test func(*testing.T, *fixture)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{World: NewFoldingWorld(t), shrinks: true}
		f.Policy.Compaction = true
		f.CompleteRoot()
		f.uid = f.CreateTopic(name, 1).UID
		defer func() { f.KillAll() }()
		test(t, f)
	})
}

func (f *fixture) topic() *metadata.Topic      { return f.Topic(f.uid) }
func (f *fixture) service() *compactor.Service { return f.Brokers[BrokerA].Service.Compact }

func (f *fixture) must(err error) {
	f.T.Helper()
	if err != nil {
		f.T.Fatal(err)
	}
}

// write seals a segment in each range that has one of the keys. "-k" deletes k, and "" has no key.
func (f *fixture) write(keys ...string) {
	t := f.topic()
	for _, r := range t.Owners() {
		var records []batch.Record
		for _, k := range keys {
			f.serial++
			rec := batch.Record{Value: fmt.Appendf(nil, "<value %d>", f.serial), Time: storage.Time(f.serial)}
			rec.Headers = []batch.RecordHeader{{Key: []byte("h"), Value: fmt.Append(nil, f.serial)}}
			if k != "" {
				rec.Key, rec.Tombstone = bytes.CutPrefix([]byte(k), []byte("-"))
			}
			if rec.Tombstone {
				rec.Value = nil
			}
			if r.Slice.Holds(storage.PositionOfKey(rec.Key)) {
				records = append(records, rec)
			}
		}
		var batches [][]byte
		for some := range slices.Chunk(records, 3) {
			f.serial++
			o := batch.Options{Codec: f.codec, Slice: r.Slice, Sequence: f.serial}
			o.Producer[0] = byte(f.serial % 2) // IDs have two forms
			batches = append(batches, f.BuildBatch(o, some...))
		}
		if len(batches) > 0 {
			f.addToTwin(f.SealBatches(t, r.Slice.First(), batches...).ID)
		}
	}
	Pass(time.Millisecond) // IDs without a producer differ by their append times
}

func (f *fixture) addToTwin(id storage.SegmentID) {
	var d batch.Decoder
	for _, b := range f.MadeBatches(id) {
		f.must(compaction.EachRecord(&d, &b.Header, b.Data, func(r *batch.Record) error {
			rec := record{
				id: d.ID(r), key: string(r.Key), value: string(r.Value), time: int64(r.Time),
				appended: int64(d.AppendTime()), tombstone: r.Tombstone,
			}
			for _, h := range r.Headers {
				rec.header += string(h.Value)
			}
			f.twin = append(f.twin, written{record: rec, segment: id, offset: d.Offset()})
			return nil
		}))
	}
}

func (f *fixture) erase(key string) { f.eraseWithRetention(key, 0) }

func (f *fixture) eraseWithRetention(key string, retention time.Duration) {
	t, err := f.service().CheckErasable(f.T.Context(), name, f.uid)
	f.must(err)
	id, err := f.service().Erase(f.T.Context(), t, retention, compactor.Key{Bytes: []byte(key)})
	f.must(err)
	e := f.findErasure(id)
	f.addToTwin(f.topic().Range(e.Range(f.uid)).SegmentAt(e.Marker).ID)
	f.twin[len(f.twin)-1].erasure = id
	Pass(time.Millisecond)
}

func (f *fixture) compact() {
	f.T.Helper()
	f.must(f.service().RequestPass(f.T.Context(), name))
	f.awaitRequests()
}

func (f *fixture) awaitRequests() {
	f.T.Helper()
	for began := time.Now(); f.topic().WantsPass() || len(f.topic().Compaction.Incomplete()) > 0; Pass(time.Second) {
		if time.Since(began) > 50*time.Minute { // less than Config.MinAge
			f.T.Fatal(f.service().ReadActivity(f.T.Context(), f.topic()))
		}
	}
}

// reshape splits one range, or merges two.
func (f *fixture) reshape(ranges ...*metadata.Range) {
	cmd := &metadata.ReplaceRanges{TopicName: name, Topic: f.uid}
	for _, r := range ranges {
		cmd.Ranges = append(cmd.Ranges, r.ID)
	}
	f.MustApply(cmd)
}

// consumer reads through the real fetch service.
type consumer struct {
	cursor  string
	records []record
	gaps    []v1.Gap_Kind
}

// fetch reads a page, and reports whether the cursor has moved.
func (c *consumer) fetch(b *Broker, records int32) (bool, error) {
	req := &v1.FetchRequest{Topic: name, Encoding: v1.Encoding_DATA, MaxRecords: records, Cursor: c.cursor}
	if c.cursor == "" {
		req.Start = Earliest()
	}
	page, err := b.Fetcher().Fetch(b.T.Context(), req)
	if err != nil {
		return false, err
	}
	for _, r := range page.GetRecords() {
		rec := record{
			id: r.GetId(), key: string(r.GetKey().GetData()), value: string(r.GetValue().GetData()),
			time: r.GetTime().AsTime().UnixNano(), appended: r.GetAppendTime().AsTime().UnixNano(),
			tombstone: r.GetTombstone(),
		}
		for _, h := range r.GetHeaders() {
			rec.header += string(h.GetValue().GetData())
		}
		c.records = append(c.records, rec)
	}
	for _, g := range page.GetGaps() {
		c.gaps = append(c.gaps, g.GetKind())
	}
	c.cursor = page.GetCursor()
	return c.cursor != req.GetCursor(), nil
}

func (f *fixture) drain(c *consumer) *consumer {
	f.T.Helper()
	b := f.Brokers[BrokerA]
	f.Do(func() { b.Stale = nil })
	for {
		moved, err := c.fetch(b, 100)
		f.must(err)
		if !moved {
			return c
		}
	}
}

// table returns the live keys after some records.
func table(records []record) map[string]string {
	out := map[string]string{}
	for _, r := range records {
		out[r.key] = r.value
		if r.tombstone || r.key == "" {
			delete(out, r.key)
		}
	}
	return out
}

// checkConsumer compares a consumer that has read to the end with the twin.
func (f *fixture) checkConsumer(c *consumer) {
	f.T.Helper()
	index, previous, t := map[record]int{}, map[string]int{}, f.topic()
	var all []record
	complete := len(c.gaps) == 0
	for i, w := range f.twin {
		index[w.record], all = i+1, append(all, w.record)
		complete = complete && t.Range(w.segment.Range).Start == 0 && !w.lost
	}
	for _, r := range c.records {
		if index[r] <= previous[r.key] {
			f.T.Fatalf("record %+v was changed, repeated or reordered", r)
		}
		previous[r.key] = index[r]
	}
	if got, want := table(c.records), table(all); complete && !maps.Equal(got, want) {
		f.T.Fatalf("a consumer without a gap ends with %v, want %v", got, want)
	}
}

// check reads the whole topic, and returns its records. Each missing record must have a reason.
func (f *fixture) check() []record {
	f.T.Helper()
	c, t := f.drain(&consumer{}), f.topic()
	f.checkConsumer(c)
	if slices.Contains(c.gaps, v1.Gap_COMPACTED) {
		f.T.Fatal("a new consumer gets a gap for a missed tombstone")
	}
	later, erasedBy := map[string]bool{}, map[string]uint64{}
	for _, w := range slices.Backward(f.twin) {
		switch present := slices.Contains(c.records, w.record); {
		case present && erasedBy[w.key] > 0 && f.findErasure(erasedBy[w.key]).Rewritten:
			f.T.Fatalf("erased record %+v is readable", w)
		case present, w.lost, w.offset < t.Range(w.segment.Range).Start, erasedBy[w.key] > 0, later[w.key] && f.shrinks:
		case w.tombstone && f.expires && !slices.ContainsFunc(c.records, func(r record) bool { return r.key == w.key }):
		default:
			f.T.Fatalf("record %+v is missing", w)
		}
		later[w.key] = w.key != ""
		if w.erasure > 0 {
			erasedBy[w.key] = w.erasure
		}
	}
	f.checkErasedBytes()
	return c.records
}

func (f *fixture) findErasure(id uint64) compaction.Erasure {
	for _, e := range f.topic().Compaction.Erasures {
		if e.ID == id {
			return e
		}
	}
	return compaction.Erasure{}
}

// checkErasedBytes searches the disks and the bucket for the values of complete erasures.
func (f *fixture) checkErasedBytes() {
	f.T.Helper()
	files := map[string][]byte{}
	for _, key := range KeysWith(f.T, f.Store, "") {
		files[key] = f.Object(key)
	}
	f.Do(func() {
		for _, b := range f.Brokers {
			for id, file := range b.Disk {
				files[fmt.Sprint(id, " on ", b.ID)] = file
			}
		}
	})
	complete := map[string]bool{}
	for _, w := range slices.Backward(f.twin) {
		for where, file := range files {
			if complete[w.key] && !w.tombstone && bytes.Contains(file, []byte(w.value)) {
				f.T.Fatalf("erased record %+v is in %s", w, where)
			}
		}
		complete[w.key] = complete[w.key] || f.findErasure(w.erasure).CompleteTime != 0
	}
}
