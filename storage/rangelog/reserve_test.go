package rangelog

import (
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestControlBatchesUseHalfOfTheReserve(t *testing.T) {
	inv.Covers(t, "INV-R7")
	synctest.Test(t, func(t *testing.T) {
		c := newScript(t, true)
		c.open()
		defer c.closeStore()
		c.s.cfg.DiskReserve = 1 << 20
		c.fs.NoSpaceAfter(800 << 10)
		c.s.CheckSpace()
		ignore := func(error) {}
		if err := c.s.CreateInReserve(testHeader(t, segA, 0), ignore); err != nil {
			t.Fatal(err)
		}
		appendControl := func(base storage.Offset) error {
			var builder batch.Builder
			if err := builder.Add(&batch.Record{Value: make([]byte, 20<<10)}, 0); err != nil {
				return err
			}
			b, err := builder.Build(nil, batch.Options{Kind: batch.KindControl})
			if err != nil {
				return err
			}
			batch.Stamp(b, base, 1, storage.Slice{})
			h, err := batch.ParseHeader(b)
			if err != nil {
				return err
			}
			defer c.checkpoint() // the journal must not be the limit
			return c.s.Append(segA, &h, b, ignore)
		}
		h, b := testBatch(t, 0, 1, 10)
		wantErr(t, "records", c.s.Append(segA, h, b, ignore), storage.ErrDiskFull)

		var err error
		for base := storage.Offset(0); err == nil; base++ {
			err = appendControl(base)
		}
		wantErr(t, "control batches", err, storage.ErrDiskFull)
		if free, reserve, _ := c.s.MeasureSpace(); free < reserve/2 || free > reserve/2+firstReserve {
			t.Errorf("%d bytes are free, want half of the reserve of %d", free, reserve)
		}
	})
}
