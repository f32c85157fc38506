package healing

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestTruncatedFooterIsRepairedLocally(t *testing.T) {
	inv.Covers(t, "INV-R3", "INV-R4")
	made, at := buildNestedSegment(t, 12)
	footer := int64(len(made.File)) - made.Bytes
	for _, cut := range []int64{1, 10, footer - 1, footer} {
		c := brokers(t, 1)
		seg := sealedOn(t, made, c...)
		shorten(t, c[0], cut)
		if c[0].CheckCopy(seg, nil) == nil {
			t.Fatal("the fault did not happen")
		}
		if err := c[0].Heal(t.Context(), seg); err != nil {
			t.Errorf("alone, without the last %d bytes: %v", cut, err)
		}
		if err := c[0].CheckCopy(seg, nil); err != nil {
			t.Error(err)
		}

		c = brokers(t, 3)
		seg = sealedOn(t, made, c...)
		corruptByte(t, c[0], at[5].pos-1)
		shorten(t, c[1], cut)
		shorten(t, c[2], footer+at[12].pos-at[8].pos) // records, too
		for _, b := range c {
			if err := b.Heal(t.Context(), seg); err != nil {
				t.Errorf("broker %s, without the last %d bytes of another: %v", b.id, cut, err)
			}
			if err := b.CheckCopy(seg, nil); err != nil {
				t.Error(err)
			}
		}
	}
}

func TestOnlyTruncatedRecordsAreLost(t *testing.T) {
	inv.Covers(t, "INV-R5")
	made, at := buildNestedSegment(t, 12)
	c := brokers(t, 1)
	b := c[0]
	seg := sealedOn(t, made, b)
	shorten(t, b, int64(len(made.File))-at[9].pos-50) // within a header
	got, err := b.Assemble(t.Context(), seg)
	if err != nil || got.End != at[9].end || got.Bytes != at[9].pos || len(got.Lost) != 0 {
		t.Fatalf("%+v, %v; nine batches are whole, to %+v", got, err, at[9])
	}
	left := seg.With(metadata.Details{
		Loss: &metadata.Loss{From: got.End.Next(), DataBytes: uint64(got.Bytes), Digest: got.Digest},
	})
	if err := b.Heal(t.Context(), left); err != nil {
		t.Fatal(err)
	}
	if read, err := b.store.Read(id, 0, storage.End(1<<40), 1<<30, nil); err != nil || len(read) != 9 ||
		b.CheckCopy(left, nil) != nil {
		t.Errorf("%d batches, %v", len(read), err)
	}
}

func TestOnlyARepairThatWritesWaitForTakesPromisedSpace(t *testing.T) {
	made, at := buildNestedSegment(t, 12)
	all := brokers(t, 2)
	seg, b := sealedOn(t, made, all...), all[0]
	free, reserve, err := b.store.MeasureSpace()
	if err != nil {
		t.Fatal(err)
	}
	for i, c := range []struct {
		room int64
		thin bool
		want error
	}{
		{made.Bytes - 1, false, storage.ErrDiskFull},
		{made.Bytes, false, nil},
		{made.Bytes, false, nil}, // the earlier repairs no longer count
		{0, true, nil},
	} {
		corruptByte(t, b, at[i+1].pos-1)
		b.store.LimitRepairs(int64(free-reserve) - c.room)
		seg.BelowQuorum = c.thin
		if err := b.Heal(t.Context(), seg); !errors.Is(err, c.want) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

func TestOnlyTheCatchUpOfAThinSegmentUsesTheReserve(t *testing.T) {
	inv.Covers(t, "INV-N2")
	made, at := buildNestedSegment(t, 12)
	all := brokers(t, 2)
	seg, b := sealedOn(t, made, all...), all[0]
	corruptByte(t, b, at[1].pos-1)
	room, _ := b.store.FreeBytes()
	// Another repair leaves one byte too few.
	if _, err := b.store.AdmitRepair(int64(room)-made.Bytes+1, false); err != nil {
		t.Fatal(err)
	}
	for _, isThin := range []bool{false, true} {
		seg.BelowQuorum = isThin
		if err := b.Heal(t.Context(), seg); !errors.Is(err, storage.ErrDiskFull) {
			t.Errorf("thin %v: the repair returned %v", isThin, err)
		}
		if _, err := b.AdmitCatchUp(seg); (err == nil) != isThin {
			t.Errorf("thin %v: the catch-up returned %v", isThin, err)
		}
	}
}
