package model

import (
	"errors"
	"testing"
	"time"
)

// fixture has a protected topic with the records 1 (a=x), 2 (a=y), 3 (b=z) and 4 (b deleted).
type fixture struct {
	*Topic
	now time.Time
}

func see(id int, key, value string) Seen {
	r := Record{ID: id}
	return Seen{ID: id, Key: key, Value: value, Time: r.Time(), Headers: r.Headers()}
}

// consumeChanged reads all records, with a change in those of key b.
func (f *fixture) consumeChanged(change func(value, tombstone *Seen)) error {
	read := f.read(Consumer, 1, 2, 3, 4)
	change(&read.Records[2], &read.Records[3])
	return f.Check(read)
}

func (f *fixture) read(reader Reader, ids ...int) Read {
	all := []Seen{
		{Key: "b", IsMarker: true},
		see(1, "a", "x"),
		see(2, "a", "y"),
		see(3, "b", "z"),
		see(4, "b", ""),
		see(5, "c", "v"),
	}
	read := Read{Reader: reader}
	for _, id := range ids {
		read.Records = append(read.Records, all[id])
	}
	return read
}

func (f *fixture) readPart(reader Reader, ids ...int) Read {
	read := f.read(reader, ids...)
	read.Partial = true
	return read
}

func (f *fixture) loseDisks(survives bool) {
	f.cluster.LoseDisks(func(*Record) bool { return survives })
}

func (f *fixture) consume(ids ...int) error { return f.Check(f.read(Consumer, ids...)) }

// consumeAfterTrim reads with a gap, after a trim that names no record.
func (f *fixture) consumeAfterTrim(before int64, isLoss bool, ids ...int) error {
	f.TrimOffsets(before)
	read := f.read(Consumer, ids...)
	read.Gap, read.Loss = true, isLoss
	return f.Check(read)
}

// set changes the policy without a confirmation, and lets time pass.
func (f *fixture) set(p Policy, then time.Duration, shown ...string) error {
	err := f.cluster.Apply(Change{Sent: f.now, Shown: shown}, func() { f.cluster.Policies["default"] = p })
	f.now = f.now.Add(then)
	return err
}

func TestModelTellsPermittedResultsFromViolations(t *testing.T) {
	short, table := Policy{Age: time.Second}, Policy{Compaction: new(true), TombstoneAge: time.Second}
	for name, c := range map[string]struct {
		kind string
		run  func(*fixture) error
	}{
		"everything":       {"", func(f *fixture) error { return f.consume(3, 1, 4, 2) }},
		"a missing record": {"lost", func(f *fixture) error { return f.consume(2, 3, 4) }},
		"a repeated one":   {"duplicate", func(f *fixture) error { return f.consume(1, 2, 2, 3, 4) }},
		"swapped ones":     {"order", func(f *fixture) error { return f.consume(2, 1, 3, 4) }},
		"a refused one":    {"unwritten", func(f *fixture) error { f.Refuse(f.records[0]); return f.consume(1) }},
		"an unnamed topic": {"surprise", func(f *fixture) error { return f.set(short, 0) }},
		"during a hold":    {"lost", func(f *fixture) error { f.set(short, time.Hour, "t"); return f.consume() }},
		"after a hold":     {"", func(f *fixture) error { f.set(short, HoldTime, "t"); return f.consume() }},
		"compaction":       {"", func(f *fixture) error { f.set(table, HoldTime, "t"); return f.consume(2) }},
		"a deleted row":    {"table", func(f *fixture) error { f.set(table, HoldTime, "t"); return f.consume(2, 3) }},
		"an erasure":       {"", func(f *fixture) error { f.Erase("b"); return f.consume(1, 2, 0) }},
		"a trimmed record": {"returned", func(f *fixture) error { f.Trim(); f.consume(); return f.consume(1) }},
		"a trimmed offset": {"", func(f *fixture) error { return f.consumeAfterTrim(1, false, 1, 2, 3, 4) }},
		"an empty trim":    {"gap", func(f *fixture) error { return f.consumeAfterTrim(0, false, 1, 2, 3, 4) }},
		"a trim as a loss": {"gap", func(f *fixture) error { return f.consumeAfterTrim(1, true, 1, 2, 3, 4) }},
		"too long a trim":  {"lost", func(f *fixture) error { return f.consumeAfterTrim(1, false, 2, 3, 4) }},
		"an old value":     {"table", func(f *fixture) error { return f.CheckLookup("a", new(see(1, "a", "x"))) }},
		"a disaster":       {"", func(f *fixture) error { f.loseDisks(false); return f.consume(1) }},
		"a skipped record": {"order", func(f *fixture) error { return f.Check(f.readPart(Group, 2)) }},
		"a visible shadow": {"unwritten", func(f *fixture) error { return f.consume(1, 2, 3, 4, 0) }},
		"an empty value for a tombstone": {"unwritten", func(f *fixture) error {
			return f.consumeChanged(func(_, s *Seen) { s.Value = Empty })
		}},
		"another time": {"field", func(f *fixture) error {
			return f.consumeChanged(func(s, _ *Seen) { s.Time = f.now })
		}},
		"a missing header": {"field", func(f *fixture) error {
			return f.consumeChanged(func(s, _ *Seen) { s.Headers = s.Headers[:1] })
		}},
		"a new record ID": {"field", func(f *fixture) error {
			f.consumeChanged(func(s, _ *Seen) { s.Stamp = Stamp{"old", f.now} })
			return f.consumeChanged(func(s, _ *Seen) { s.Stamp = Stamp{"new", f.now} })
		}},
		"a staged record": {"unwritten", func(f *fixture) error {
			f.Stage("c", "v", Native)
			return f.consume(1, 2, 3, 4, 5)
		}},
		"a commit in progress": {"", func(f *fixture) error {
			f.Send(f.Stage("c", "v", Native))
			return errors.Join(f.consume(1, 2, 3, 4), f.consume(1, 2, 3, 4, 5))
		}},
		"an acknowledged commit": {"lost", func(f *fixture) error {
			r := f.Stage("c", "v", Native)
			f.Send(r)
			r.Acknowledge()
			return f.consume(1, 2, 3, 4)
		}},
		"a follower that skips": {"lost", func(f *fixture) error { return f.Check(f.read(Follower, 1, 3, 4)) }},
		"a deleted policy": {"lost", func(f *fixture) error {
			f.set(short, 0, "t")
			f.cluster.Apply(Change{}, func() { f.Protected, f.Policy = false, "missing" })
			f.now = f.now.Add(time.Hour)
			return f.consume()
		}},
		"a confirmed limit beside held compaction": {"lost", func(f *fixture) error {
			f.set(table, 0, "t")
			f.cluster.Apply(Change{Shown: []string{"t"}, Confirmed: true, OnlyLimits: true}, func() {})
			return f.consume(2, 4)
		}},
		"a tombstone that a group awaits": {"lost", func(f *fixture) error {
			f.Commit(f.read(Group, 3), true)
			f.set(table, HoldTime, "t")
			return f.consume(2)
		}},
		"compaction across partitions": {"lost", func(f *fixture) error {
			f.Trim()
			f.SetLayout(2, false)
			f.Write("c", "v", 0)
			last := f.Write("c", "w", 1)
			f.set(table, HoldTime, "t")
			return f.Check(Read{Reader: Consumer, Records: []Seen{see(last.ID, "c", "w")}})
		}},
		"another partition": {"partition", func(f *fixture) error {
			f.SetLayout(2, false)
			return f.CheckPlace(f.Write("c", "v", 1), Place{})
		}},
		"an offset of a deleted topic": {"offset", func(f *fixture) error {
			f.CheckPlace(f.records[0], Place{Offset: 7})
			next := f.cluster.Create(Topic{Name: "t", Policy: "default"})
			return next.CheckPlace(next.Write("a", "x", Native), Place{Offset: 3})
		}},
		"a discarded survivor": {"salvage", func(f *fixture) error {
			f.loseDisks(true)
			f.consume(1, 3, 4)
			return f.CheckSalvaged(nil)
		}},
		"a salvaged one": {"", func(f *fixture) error {
			f.loseDisks(true)
			f.consume(1, 3, 4)
			return f.CheckSalvaged(f.read(Consumer, 2).Records)
		}},
		"one after a flush": {"lost", func(f *fixture) error {
			f.cluster.Flush()
			f.loseDisks(false)
			return f.consume(1)
		}},
		"a newer value that expires first": {"returned", func(f *fixture) error {
			f.Trim()
			f.consume(1)
			return f.consume(1)
		}},
		"a tombstone as a marker": {"marker", func(f *fixture) error {
			return f.consumeChanged(func(_, tombstone *Seen) { tombstone.IsMarker = true })
		}},
		"a missing marker": {"lost", func(f *fixture) error { f.Erase("b"); return f.consume(1, 2) }},
		"an expired marker": {"", func(f *fixture) error {
			f.cluster.Policies["default"] = Policy{TombstoneAge: time.Second}
			f.Erase("b")
			f.now = f.now.Add(f.cluster.MarkerAge)
			return f.consume(1, 2)
		}},
		"a marker that a cursor misses": {"gap", func(f *fixture) error {
			f.Commit(f.read(Cursor, 1, 2, 3, 4), true)
			f.Erase("a")
			return f.Check(f.read(Cursor))
		}},
		"a purged tombstone of a moved key": {"table", func(f *fixture) error {
			f.SetLayout(2, false)
			old := f.Write("c", "old", 0)
			f.Write("c", "", 1)
			f.set(table, HoldTime, "t")
			return f.CheckLookup("c", new(see(old.ID, "c", "old")))
		}},
		"an idle trim": {"returned", func(f *fixture) error { f.Trim(); f.CompleteTrims(); return f.consume(4) }},
		"an idle pass": {"returned", func(f *fixture) error { f.CompletePass(); return f.consume(1, 2, 4) }},
		"a false loss": {"gap", func(f *fixture) error { return f.Check(Read{Reader: Consumer, Loss: true}) }},
		"a silent skip": {"gap", func(f *fixture) error {
			f.Commit(f.read(Cursor, 1), true)
			f.Trim()
			return f.Check(f.read(Cursor))
		}},
		"readers that disagree": {"lost", func(f *fixture) error {
			return f.CheckAgreement([]Read{f.read(Export, 2)}, f.read(Consumer, 1, 2))
		}},
		"a value that only a lost one has superseded": {"lost", func(f *fixture) error {
			f.cluster.Flush()
			f.Write("a", "w", Native)
			f.set(table, HoldTime, "t")
			f.loseDisks(false)
			return f.consume()
		}},
		"a lost commit": {"duplicate", func(f *fixture) error {
			f.Commit(f.read(Group, 1), true)
			return f.Check(f.read(Group, 1, 2, 3, 4))
		}},
		"a reused offset": {"offset", func(f *fixture) error {
			f.CheckPlace(f.records[0], Place{})
			return f.CheckPlace(f.records[1], Place{})
		}},
	} {
		f := &fixture{}
		f.Topic = New(func() time.Time { return f.now }).Create(Topic{Name: "t", Policy: "default", Protected: true})
		for _, s := range f.read(Consumer, 1, 2, 3, 4).Records {
			f.Write(s.Key, s.Value, Native)
		}
		err := c.run(f)
		if v, failed := errors.AsType[*Violation](err); failed != (c.kind != "") || (failed && v.Kind != c.kind) {
			t.Errorf("%s: got %v, want %q", name, err, c.kind)
		}
	}
}

func TestOnlyALaterDeletionExcusesARefusedLookup(t *testing.T) {
	now := time.Unix(1e9, 0)
	topic := New(func() time.Time { return now }).Create(Topic{Name: "t", Policy: "default", Partitions: 2})
	topic.Write("earlier", "v", Native).Trim()
	topic.cluster.Flush()
	now = now.Add(time.Hour)
	topic.Write("k", "v", Native)
	topic.SetLayout(3, false)
	if topic.MayRefuseLookup("k") {
		t.Error("an earlier record excuses it")
	}
	topic.Write("later", "v", Native).Trim()
	if !topic.MayRefuseLookup("k") {
		t.Error("a later record does not excuse it")
	}
}
