package model

import (
	"maps"
	"slices"
	"time"
)

// Reader is a way to read records.
type Reader string

// These readers start at the beginning of a topic.
const (
	Consumer    Reader = "consumer"
	Search      Reader = "search"
	Feed        Reader = "feed"
	History     Reader = "history"
	Copy        Reader = "restored copy"
	EarlierCopy Reader = "copy that was restored during other steps"
	Export      Reader = "export"
	Kafka       Reader = "Kafka consumer"
)

// These readers continue at their last commit.
const (
	Cursor     Reader = "cursor"
	Group      Reader = "group"
	KafkaGroup Reader = "Kafka group"
)

// These readers have run since the beginning, so they can have records that are gone by now.
const (
	Follower      Reader = "follower"
	KafkaFollower Reader = "Kafka follower"
)

func (r Reader) isKafka() bool { return r == Kafka || r == KafkaGroup || r == KafkaFollower }

// identifiesMarkers reports whether a reader can tell an erase marker from other tombstones.
func (r Reader) identifiesMarkers() bool { return !r.isKafka() && r != Export }

// isOfThePast reports whether a reader can show an earlier state of its topic.
func (r Reader) isOfThePast() bool { return r == Follower || r == KafkaFollower || r == EarlierCopy }

// Seen is a record that a reader has returned.
type Seen struct {
	// ID is 0 for a tombstone that a broker has made.
	ID         int
	Key, Value string
	Time       time.Time
	Headers    []Header
	IsMarker   bool   // see Reader.identifiesMarkers
	Codec      uint8  // of the Kafka batch, as in Record
	Place      *Place // only from Kafka clients
	Stamp             // only from the readers that return record IDs
}

// Read is the result of a reader, oldest first.
type Read struct {
	Reader  Reader
	Records []Seen
	// Selects, if not nil, reports whether a key was read.
	Selects func(key string) bool
	// Through, if not 0, is the last record that the reader must have.
	Through int
	// Partial means that the reader has stopped before the end.
	Partial bool
	// Gap means that the reader was told of skipped records, and Loss that some were lost.
	Gap, Loss bool
}

func (read Read) covers(key string, id int) bool {
	return (read.Selects == nil || read.Selects(key)) && (read.Through == 0 || id <= read.Through)
}

// position has the IDs that a reader has received. They are true if they must not come again.
type position map[int]bool

func (p position) allowRedelivery() {
	for id := range p {
		p[id] = false
	}
}

// Commit records that a reader has committed its records, or may have.
func (t *Topic) Commit(read Read, certain bool) {
	if t.positions[read.Reader] == nil {
		t.positions[read.Reader] = position{}
	}
	if t.received[read.Reader] == nil {
		t.received[read.Reader] = position{}
	}
	for _, s := range read.Records {
		t.positions[read.Reader][s.ID], t.received[read.Reader][s.ID] = certain, false
	}
}

// Rewind records that a reader starts again at the beginning, or may.
func (t *Topic) Rewind(reader Reader, certain bool) {
	t.positions[reader].allowRedelivery()
	if certain {
		delete(t.positions, reader)
	}
}

// areOrdered reports whether a reader gets two records of a key in the order of their writes.
func areOrdered(a, b *Record, reader Reader) bool {
	return a.route == b.route && (a.layout == b.layout || (a.route == xxhash && !reader.isKafka()))
}

// HasOnePlace reports whether a reader gets all records of a key in order.
func (t *Topic) HasOnePlace(key string, reader Reader) bool {
	all := t.listKey(key)
	return !slices.ContainsFunc(all, func(r *Record) bool { return !areOrdered(all[0], r, reader) })
}

// Check compares the result of a reader that has just ended. Errors: *Violation.
func (t *Topic) Check(read Read) error {
	t.permitRemovals()
	returned, err := t.checkReturned(read)
	if err == nil {
		err = t.checkGaps(read, returned)
	}
	if err != nil || read.Partial {
		return err
	}
	if read.Reader == Consumer {
		t.dropLost(returned)
		t.owesLoss = t.owesLoss && !read.Loss // a cursor at the end of a known hole skips nothing
	}
	keys := map[string]bool{}
	for _, r := range t.records {
		_, earlier := t.positions[read.Reader][r.ID]
		r.visible = r.visible || (read.Reader == Consumer && returned[r.ID])
		mayComeLater := r.pending && !(r.visible && read.Reader == Consumer)
		r.atRisk, keys[r.Key] = false, true
		switch {
		case r.marker && t.owesMarker(read, r):
			return Violate("lost", "the %s of %s lacks the erase marker of key %s", read.Reader, t.Name, r.Key)
		case returned[r.ID] || earlier || r.marker || mayComeLater || !read.covers(r.Key, r.ID):
		case r.fate == must:
			return Violate("lost", "the %s of %s lacks record %d (key %s), and nothing permits that: it keeps %+v",
				read.Reader, t.Name, r.ID, r.Key, t.Keeps())
		case read.Reader == Consumer:
			t.markAbsent(r)
		}
	}
	if len(t.positions[read.Reader]) > 0 || read.Reader.isOfThePast() { // it has only a part of the table
		return nil
	}
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		if err := t.checkRow(read, key); err != nil {
			return err
		}
	}
	return nil
}

// CheckFeed checks the records and the gaps of a feed, without moving the position of its reader.
// CheckAgreement finds the records that it has skipped.
func (t *Topic) CheckFeed(feed Read) error {
	t.permitRemovals()
	for _, s := range feed.Records {
		if !feed.Selects(s.Key) {
			return Violate("returned", "a feed of %s returns record %d, of the other key %s", t.Name, s.ID, s.Key)
		}
	}
	returned, err := t.checkReturned(feed)
	if err != nil {
		return err
	}
	feed.Reader = Feed
	return t.checkGaps(feed, returned)
}

func (read Read) hasMarker(key string) bool {
	return slices.ContainsFunc(read.Records, func(s Seen) bool { return s.ID == 0 && s.Key == key })
}

// owesMarker reports whether a consumer lacks an erase marker although nothing permits that.
func (t *Topic) owesMarker(read Read, r *Record) bool {
	isKept := !r.expires && !r.cleaned && !t.damaged && t.HasOnePlace(r.Key, Kafka)
	return isKept && read.Reader == Consumer && read.covers(r.Key, r.ID) && !read.hasMarker(r.Key)
}

// checkGaps requires a reason for a gap, and a gap where a cursor skips an expired record.
func (t *Topic) checkGaps(read Read, returned map[int]bool) error {
	if !t.damaged && (read.Loss || (read.Gap && !t.cut && !t.MayShrink())) {
		return Violate("gap", "the %s of %s reports a gap without a reason (lost: %v)", read.Reader, t.Name, read.Loss)
	}
	if read.Reader != Cursor {
		return nil
	}
	if t.owesLoss = t.owesLoss && !read.Gap; t.owesLoss && !read.Partial && !t.MayShrink() {
		return Violate("gap", "the cursor of %s has passed records that are lost, and gets no gap", t.Name)
	}
	for _, r := range t.records {
		r.reported = r.reported || (r.fate != must && (read.Gap || t.positions[Cursor] == nil))
		r.reported = r.reported || (r.marker && read.hasMarker(r.Key))
		_, earlier := t.positions[Cursor][r.ID]
		isSkipped := !earlier && !returned[r.ID] && !read.Partial && !r.pending
		if isSkipped && !r.reported && ((r.expires && !r.cleaned && !r.marker) || t.deletesCursorRow(r)) {
			return Violate("gap", "the cursor of %s skips record %d without a gap", t.Name, r.ID)
		}
	}
	return nil
}

// deletesCursorRow reports whether a record is the tombstone with which a key ends, directly after
// a value that the cursor has received.
func (t *Topic) deletesCursorRow(r *Record) bool {
	all := t.listKey(r.Key)
	if r.Value != "" || len(all) < 2 || all[len(all)-1] != r || !t.HasOnePlace(r.Key, Kafka) {
		return false
	}
	previous := all[len(all)-2]
	return previous.Value != "" && t.positions[Cursor][previous.ID]
}

// MayShrink reports whether the removal of any record was permitted.
func (t *Topic) MayShrink() bool {
	return slices.ContainsFunc(t.records, func(r *Record) bool { return r.fate != must })
}

// CheckAgreement requires that earlier reads have the records that a later one has returned, even
// if their removal is permitted.
func (t *Topic) CheckAgreement(earlier []Read, later Read) error {
	for _, read := range earlier {
		for _, s := range later.Records {
			isSame := func(o Seen) bool { return o.ID == s.ID }
			isExpected := s.ID != 0 && read.covers(s.Key, s.ID) && !t.isPending(s.Key)
			if isExpected && !slices.ContainsFunc(read.Records, isSame) {
				return Violate("lost", "the %s of %s lacks record %d, which a later %s returns",
					read.Reader, t.Name, s.ID, later.Reader)
			}
		}
	}
	return nil
}

// markAbsent requires that a record stays absent. Retention and trims delete the oldest first, so
// the earlier values of an expired one are gone too.
func (t *Topic) markAbsent(r *Record) {
	r.fate = gone
	for _, o := range t.listKey(r.Key) {
		if o.ID < r.ID && r.Value != "" && !r.cleaned && o.Value != "" && areOrdered(o, r, Kafka) {
			o.fate = gone
		}
	}
}

// checkReturned checks each record and their order, and returns their IDs.
func (t *Topic) checkReturned(read Read) (map[int]bool, error) {
	returned, byKey := map[int]bool{}, map[string][]*Record{}
	for _, s := range read.Records {
		r, err := t.identify(s, read.Reader)
		if err != nil {
			return nil, err
		}
		repeated := returned[s.ID] || t.positions[read.Reader][s.ID]
		isLater := func(o *Record) bool { return o.ID > r.ID && areOrdered(o, r, read.Reader) }
		isSkipped := func(o *Record) bool {
			_, received := t.positions[read.Reader][o.ID]
			return o.ID < r.ID && o.fate == must && o.Value != "" && areOrdered(o, r, read.Reader) &&
				!received && !returned[o.ID]
		}
		returned[s.ID] = true
		switch {
		case r == nil, r.goesEverywhere() && !t.HasOnePlace(r.Key, Consumer):
			continue
		case repeated:
			return nil, Violate("duplicate", "the %s of %s repeats record %d", read.Reader, t.Name, r.ID)
		case slices.ContainsFunc(byKey[r.Key], isLater):
			return nil, Violate("order", "the %s of %s returns record %d after a later one of key %s",
				read.Reader, t.Name, r.ID, r.Key)
		case read.Partial && slices.ContainsFunc(t.listKey(r.Key), isSkipped):
			return nil, Violate("order", "the %s of %s returns record %d before an earlier one of key %s",
				read.Reader, t.Name, r.ID, r.Key)
		case s.Place != nil:
			if err := t.CheckPlace(r, *s.Place); err != nil {
				return nil, err
			}
		}
		byKey[r.Key] = append(byKey[r.Key], r)
	}
	return returned, nil
}

// identify returns the record that a reader has seen, or nil for a tombstone of a broker.
func (t *Topic) identify(s Seen, reader Reader) (*Record, error) {
	i := slices.IndexFunc(t.records, func(r *Record) bool {
		made := s.ID == 0 && (r.marker || (r.shadow && reader.isKafka()))
		return (r.ID == s.ID || made) && r.Key == s.Key && r.Value == s.Value
	})
	switch {
	case i < 0:
		return nil, Violate("unwritten", "the %s of %s returns record %d (%s=%.20q), which was not stored there",
			reader, t.Name, s.ID, s.Key, s.Value)
	case reader.identifiesMarkers() && s.IsMarker != t.records[i].marker:
		return nil, Violate("marker", "the %s of %s is wrong about whether record %d of key %s is an erase marker",
			reader, t.Name, s.ID, s.Key)
	case s.ID == 0:
		return nil, nil
	case t.records[i].fate == gone && !reader.isOfThePast():
		return nil, Violate("returned", "the %s of %s returns record %d, which was gone", reader, t.Name, s.ID)
	}
	return t.records[i], t.checkFields(t.records[i], s, reader)
}

// CheckPlace checks that a record keeps its Kafka offset, and that no other has had it.
func (t *Topic) CheckPlace(r *Record, at Place) error {
	if other := t.offsets[at]; (other != 0 && other != r.ID) || (r.place != nil && *r.place != at) {
		return Violate("offset", "record %d of %s is at %v; it was at %v, and record %d was there",
			r.ID, t.Name, at, r.place, other)
	}
	if at.Offset < t.floor {
		return Violate("offset", "record %d of %s is at %v, but a deleted topic of that name had reached %d",
			r.ID, t.Name, at, t.floor)
	}
	if r.route >= 0 && r.layout == t.layout && at.Partition != int32(r.route) {
		return Violate("partition", "record %d of %s is at %v, but belongs in partition %d", r.ID, t.Name, at, r.route)
	}
	isElsewhere := func(o *Record) bool {
		return o.Key == r.Key && o.Value != "" && o.place != nil && o.place.Partition != at.Partition &&
			areOrdered(o, r, Kafka)
	}
	if r.place == nil && r.Value != "" && slices.ContainsFunc(t.records, isElsewhere) {
		return Violate("partition", "record %d of %s is at %v, apart from the others of its key", r.ID, t.Name, at)
	}
	r.place, t.offsets[at] = &at, r.ID
	return nil
}

// checkRow checks a key in a table that is built from a complete read.
func (t *Topic) checkRow(read Read, key string) error {
	all, rows := t.listKey(key), map[int32]Seen{}
	last := all[len(all)-1]
	deletesEverywhere := last.goesEverywhere() && !last.marker && last.layout == t.layout
	if last.pending || last.expires || (!deletesEverywhere && !t.HasOnePlace(key, read.Reader)) {
		return nil // retention can overtake a reader, and partitions have no mutual order
	}
	for _, s := range read.Records {
		if s.Key == key && s.Place != nil {
			rows[s.Place.Partition] = s // a consumer can read any partition last
		} else if s.Key == key {
			rows[0] = s
		}
	}
	for _, s := range rows {
		if s.Value != last.Value {
			return Violate("table", "in the %s of %s, key %s ends with record %d, but its last one is %d",
				read.Reader, t.Name, key, s.ID, last.ID)
		}
	}
	return nil
}

// CheckLookup compares the result of a read by key, which is nil if it has found nothing.
func (t *Topic) CheckLookup(key string, got *Seen) error {
	t.permitRemovals()
	if got != nil {
		if _, err := t.identify(*got, "lookup"); err != nil {
			return err
		}
	}
	all := t.listKey(key)
	if len(all) == 0 || t.isPending(key) {
		return nil
	}
	switch last := all[len(all)-1]; {
	case got == nil && last.fate == must:
		return Violate("lost", "the lookup of %s in %s lacks record %d", key, t.Name, last.ID)
	case got == nil, got.Value == last.Value:
	case t.HasOnePlace(key, Consumer), t.hasMoved(got.ID, last),
		!last.expires && (!last.pinned || last.fate == must || (last.lasting && last.Value == "")):
		return Violate("table", "the lookup of %s in %s returns record %d, not %d", key, t.Name, got.ID, last.ID)
	}
	return nil
}

// hasMoved reports whether only a change of the layout separates a value from a later record.
func (t *Topic) hasMoved(id int, later *Record) bool {
	return !t.damaged && !later.pinned && slices.ContainsFunc(t.records, func(r *Record) bool {
		return r.ID == id && r.Value != "" && !r.pinned && 0 <= r.layout && r.layout < later.layout
	})
}

// MayRefuseLookup reports whether a key can have moved to a partition that has deleted later
// records than one of its values. Brokers date those by their segment's seal, on another clock.
func (t *Topic) MayRefuseLookup(key string) bool {
	t.permitRemovals()
	return t.layout > 0 && slices.ContainsFunc(t.listKey(key), func(value *Record) bool {
		return value.Value != "" && value.fate != gone && slices.ContainsFunc(t.records, func(r *Record) bool {
			return r.expires && (r.sealed.IsZero() || value.written.Sub(r.sealed) < time.Minute)
		})
	})
}

// IsStable reports whether a key's last record can change only by a write.
func (t *Topic) IsStable(key string) bool {
	t.permitRemovals()
	all := t.listKey(key)
	return t.Keeps().HasNoLimit() && (len(all) == 0 || all[len(all)-1].fate != may)
}

// IsComplete reports whether nothing has permitted the removal of any record.
func (t *Topic) IsComplete() bool {
	t.permitRemovals()
	return !slices.ContainsFunc(t.records, func(r *Record) bool { return r.fate != must })
}

// HasSeveralPlaces reports whether two partitions certainly hold a value of a key, so that a
// conditional append must be refused.
func (t *Topic) HasSeveralPlaces(key string) bool {
	t.permitRemovals()
	var values []*Record // since the last tombstone
	for _, r := range t.listKey(key) {
		if r.Value == "" {
			values = nil
		} else if r.fate == must && r.layout == t.layout {
			values = append(values, r)
		}
	}
	return t.Keeps().HasNoLimit() && slices.ContainsFunc(values, func(a *Record) bool {
		return slices.ContainsFunc(values, func(b *Record) bool { return areApart(a, b) })
	})
}
