package metadata

import (
	"bytes"
	"math"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

var lowerHalf = &GiveArc{Target: 4, Arc: Arc{0, math.MaxUint64 / 2}, RingVersion: 8}

func chunksOf(t interface{ Fatal(...any) }, v *View) []*TakeArc {
	chunks, err := v.Chunks()
	if err != nil {
		t.Fatal(err)
	}
	return chunks
}

// Package split simulates the protocol with a few commands. This test covers the others.
func TestHalvesAnswerLikeTheUncutMachine(t *testing.T) {
	inv.Covers(t, "INV-M3", "INV-M9")
	hashes := []uint64{HashName("t0"), HashName("t1"), HashName("t2")}
	slices.Sort(hashes)
	rapid.Check(t, func(t *rapid.T) {
		whole, target := New(storage.CurrentLevel), New(storage.CurrentLevel)
		applyTo(t, whole, initCommand(everything))
		level := rapid.SampledFrom([]storage.Level{storage.LevelShardSplits, storage.LevelDrains}).Draw(t, "level")
		applyTo(t, whole, &AdoptLevel{Level: level})
		applyTo(t, target, &AdoptLevel{Level: level})
		w := &world{t: t, m: whole, withoutDrains: level < storage.LevelDrains}
		var sent []Command
		next := func() Command {
			if len(sent) > 0 && rapid.IntRange(0, 3).Draw(t, "late") == 0 {
				return rapid.SampledFrom(sent).Draw(t, "which")
			}
			cmd := w.command()
			if c, ok := cmd.(*CreateTopic); ok {
				c.UID[15] = c.Name[1] // real UIDs are random, so two names never share one
			}
			sent = append(sent, cmd)
			return cmd
		}
		for range 50 {
			applyTo(t, whole, next())
		}
		source := restored(t, whole)
		applyTo(t, source, &GiveArc{Target: 4, Arc: Arc{0, hashes[1]}, RingVersion: 7})
		for _, c := range chunksOf(t, restored(t, source).View().Outgoing()) {
			applyTo(t, target, c)
		}
		for range 50 {
			cmd := next()
			owner, other := source, target
			if name, _ := cmd.routingName(); target.st.owns(name) {
				owner, other = target, source
			}
			want, got := applyTo(t, whole, cmd), applyTo(t, owner, cmd)
			// A UID that belongs to a name in the other half is unknown, instead of mismatched.
			if !reflect.DeepEqual(got, want) && (want.Outcome != OutcomeTopicMismatch || got.Outcome == OutcomeOK) {
				t.Fatalf("%T: got %+v, want %+v", cmd, got, want)
			}
			if r := applyTo(t, other, cmd); r.Outcome != OutcomeStaleRoute && r.Detail != "malformed command" {
				t.Fatalf("%T at the other vnode: %+v", cmd, r)
			}
		}
	})
}

func TestBothHalvesKeepCompactedTombstones(t *testing.T) {
	inv.Covers(t, "INV-M3")
	m := newMachine(t)
	m.st.compacted.ReplaceOrInsert(uid(1))
	must(t, m, lowerHalf)
	for _, v := range []*View{m.View(), m.View().Outgoing()} {
		if !v.st.hasTombstone(uid(1)) {
			t.Fatalf("vnode %d would import a deleted topic", v.Vnode())
		}
	}
}

func TestArcTransferResumesAndRestarts(t *testing.T) {
	inv.Covers(t, "INV-M3")
	source := newMachine(t)
	for i := range job(15_000) {
		must(t, source, i.creation())
	}
	_, older := source.View().Cut(&GiveArc{Target: 4, Arc: lowerHalf.Arc, RingVersion: 1})
	must(t, source, lowerHalf)
	frozen := source.View().Outgoing()
	chunks := chunksOf(t, frozen)
	if len(chunks) < 3 {
		t.Fatalf("only %d chunks", len(chunks))
	}
	target := New(storage.CurrentLevel)
	must(t, target, chunksOf(t, older)[0])
	if r := apply(t, target, chunks[1]); r.Outcome != OutcomeConflict {
		t.Fatalf("a chunk that continues another snapshot: %+v", r)
	}
	for _, c := range chunks {
		if target.View().Initialized() || target.View().HasChunk(c) {
			t.Fatalf("the chunk at %d is not needed", c.Offset)
		}
		must(t, target, c)
		image := snapshot(t, target)
		if target = New(storage.CurrentLevel); target.Restore(bytes.NewReader(image)) != nil {
			t.Fatal(target.Stopped())
		}
		if r := apply(t, target, c); !r.Already {
			t.Fatalf("a duplicate chunk: %+v", r)
		}
	}
	if !reflect.DeepEqual(chunksOf(t, target.View()), chunks) {
		t.Fatal("the target differs from the frozen arc")
	}
}

func TestInvalidArcDoesNotStopTheTarget(t *testing.T) {
	source := newMachine(t)
	must(t, source, lowerHalf)
	good := chunksOf(t, source.View().Outgoing())[0]
	flipped := *good
	flipped.Data = slices.Clone(good.Data)
	flipped.Data[9] ^= 1
	target := New(storage.CurrentLevel)
	must(t, target, &AdoptLevel{Level: storage.FloorLevel})
	for name, bad := range map[string]*TakeArc{
		"corrupt": &flipped, "empty": {}, "too long": {Size: 1, Data: []byte("ab")},
		"uninitialized": chunksOf(t, target.View())[0], "with an outgoing arc": chunksOf(t, source.View())[0],
	} {
		if r := apply(t, target, bad); r.Outcome != OutcomeInvalid || target.View().Initialized() {
			t.Fatalf("%s: got %+v, want OutcomeInvalid and not Initialized", name, r)
		}
	}
	must(t, target, good)
}

func goldenGiveCommands() []Command {
	bills := &GiveArc{Target: 4, Arc: Arc{0, HashName("bills")}, RingVersion: 8}
	return []Command{
		initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), joining(1),
		&GiveArc{Target: 3, Arc: bills.Arc}, &GiveArc{Target: 4, Arc: everything[0]}, bills, bills,
		&GiveArc{Target: 5, Arc: bills.Arc}, joining(2), create("bills", 2), &DropArc{Target: 5}, &DropArc{Target: 4},
		bills, &GiveArc{Target: 5, Arc: Arc{bills.Arc.Last + 1, math.MaxUint64 - 1}, RingVersion: 9},
	}
}

func goldenTakeCommands() []Command {
	chunk := func(offset uint64) *TakeArc {
		return &TakeArc{Checksum: 1, Size: 4, Offset: offset, Data: []byte("ab")}
	}
	return []Command{chunk(2), chunk(0), chunk(0), chunk(2), chunk(3), chunk(0)}
}
