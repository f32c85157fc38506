package metadata

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"runtime"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const day = storage.Time(24 * 60 * 60 * 1e9)

// job is the i-th of many topics that are created and deleted.
type job int

func (i job) id(kind byte) (id [16]byte) {
	binary.BigEndian.PutUint64(id[:], uint64(i+1)*0x9e3779b97f4a7c15) // not in order
	id[15] = kind
	return id
}
func (i job) name() string          { return fmt.Sprintf("job-output-%08d", int(i)) }
func (i job) uid() storage.TopicUID { return i.id(1) }

// die creates, deletes and forgets the topic.
func (i job) die(t testing.TB, m *Machine, at storage.Time) {
	t.Helper()
	must(t, m, i.creation())
	must(t, m, i.deletion(at))
	must(t, m, &ForgetTopic{Name: i.name(), UID: i.uid()})
}
func (i job) creation() *CreateTopic {
	return &CreateTopic{Name: i.name(), UID: i.uid(), Nonce: i.id(2), InitialRanges: 1, Time: 1}
}
func (i job) deletion(at storage.Time) *DeleteTopic {
	return &DeleteTopic{Name: i.name(), Nonce: i.id(3), Time: at}
}

func TestOldTombstonesAreCompacted(t *testing.T) {
	inv.Covers(t, "INV-T14", "INV-M12")
	m := newMachine(t)
	whole := job(rulesOf(2).wholeTombstones)
	for i := range whole {
		i.die(t, m, 100*day)
	}
	job(-1).die(t, m, day)
	if m.View().Tombstone(job(-1).uid()) == nil {
		t.Fatal("at level 1 nothing is ever buried: older builds remember it")
	}
	must(t, m, &AdoptLevel{Level: 2})

	// Tombstones younger than a month are never compacted, so a delayed delete cannot hit a new
	// topic of the same name.
	(whole + 1).die(t, m, day+29*day)
	again := job(-1).creation()
	again.UID, again.Nonce = job(-2).uid(), job(-2).id(2)
	must(t, m, again)
	if r := refused(t, m, job(-1).deletion(day), OutcomeOK); !r.Already {
		t.Fatalf("a late deletion: %+v", r)
	}

	twin := New(storage.CurrentLevel)
	if err := twin.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
		t.Fatal(err)
	}
	for _, m := range []*Machine{m, twin} {
		(whole + 2).die(t, m, day+31*day)
	}
	if !bytes.Equal(snapshot(t, m), snapshot(t, twin)) {
		t.Fatal("a replica that was restored has buried others")
	}
	v, old := m.View(), job(-1)
	if v.Tombstone(old.uid()) != nil || v.st.compacted.Len() != 1 {
		t.Fatalf("%d are buried after 31 days", v.st.compacted.Len())
	}
	if why, _ := v.ObsoleteReason(Name{
		Segment: storage.SegmentID{Range: storage.RangeID{Topic: old.uid()}}, Attempt: 1,
	}); why == "" {
		t.Error("its late objects and copies are unknown")
	}
	refused(t, m, &CreateTopic{Name: "other", UID: old.uid(), Nonce: nonce(99), InitialRanges: 1}, OutcomeConflict)
	revived := importTopic(10)
	revived.Topic.UID = old.uid()
	for _, r := range revived.Ranges {
		r.ID.Topic = old.uid()
		for i := range r.Parents {
			r.Parents[i].Range.Topic = old.uid()
		}
	}
	refused(t, m, revived, OutcomeConflict)
	if r := refused(t, m, &ForgetTopic{Name: old.name(), UID: old.uid()}, OutcomeOK); !r.Already {
		t.Errorf("forgotten again: %+v", r)
	}

	// The newest are kept even if the clock is years ahead.
	for i := range job(200) {
		(whole + 10 + i).die(t, m, 40000*day)
	}
	if got := m.View().st.tombs.Len(); got < int(whole) {
		t.Errorf("%d tombstones are whole, the newest %d should be", got, whole)
	}
}

// maxCompactedBytes is the memory budget in bytes for a compacted tombstone.
const maxCompactedBytes = 60

func TestCompactedTombstonesAreSmall(t *testing.T) {
	const n = 50_000
	m := newMachine(t)
	must(t, m, &AdoptLevel{Level: 2})
	job(0).die(t, m, day)
	before := heap()
	for i := range job(n) {
		(i + 1).die(t, m, day*storage.Time(i)/20)
	}
	per := float64(heap()-before) / n
	v := m.View()
	t.Logf("%.0f bytes a topic, %d of %d are buried", per, v.st.compacted.Len(), n)
	if per > maxCompactedBytes || v.st.tombs.Len() > 1001 {
		t.Errorf("a deleted topic takes %.0f bytes, %d tombstones are whole", per, v.st.tombs.Len())
	}
	image := snapshot(t, m)
	again := New(storage.CurrentLevel)
	if err := again.Restore(bytes.NewReader(image)); err != nil || !bytes.Equal(image, snapshot(t, again)) {
		t.Errorf("restored, the state is another: %v", err)
	}
	runtime.KeepAlive(m)
}

func TestTombstoneOutlastsItsGracePeriod(t *testing.T) {
	inv.Covers(t, "INV-B7")
	original, promised := newMachine(t), job(-1)
	deletion := promised.deletion(day)
	deletion.Grace = 90 * day
	must(t, original, promised.creation())
	must(t, original, deletion)
	must(t, original, &ForgetTopic{Name: promised.name(), UID: promised.uid()})
	m := New(storage.CurrentLevel)
	if err := m.Restore(bytes.NewReader(snapshot(t, original))); err != nil {
		t.Fatal(err)
	}
	whole := job(m.st.rules().wholeTombstones)
	for i := range whole {
		i.die(t, m, 60*day)
	}
	if m.View().Tombstone(promised.uid()) == nil {
		t.Fatal("the tombstone was compacted within its grace period")
	}
	whole.die(t, m, 92*day)
	if m.View().Tombstone(promised.uid()) != nil {
		t.Error("the tombstone stays after its grace period")
	}
}
