package rangelog

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
)

// runUntil runs step in the background up to the next operation of a kind. resume lets that
// operation proceed, or fail with err, and waits until nothing more happens.
func (c *script) runUntil(kind faultfs.Kind, step func()) (resume func(err error)) {
	var reached atomic.Bool
	result := make(chan error, 1)
	c.fs.Inject(func(op faultfs.Op) error {
		if op.Kind == kind && !reached.Swap(true) {
			return <-result
		}
		return nil
	})
	go step()
	synctest.Wait()
	if !reached.Swap(true) && !c.forgiving {
		c.t.Errorf("the step has not reached a %v", kind)
	}
	return func(err error) {
		result <- err
		synctest.Wait()
	}
}

func (c *script) build() {
	if !c.s.j.BuildGroup() && !c.forgiving {
		c.t.Error("no group was built")
	}
}

// startWrite lets the writer get as far as it can.
func (c *script) startWrite() {
	go c.s.j.WriteGroup()
	synctest.Wait()
}

// openForPlacing opens two segments that end shortly before their second block.
func (c *script) openForPlacing() {
	c.s.SetLevel(storage.FloorLevel)
	for _, id := range []storage.SegmentID{segA, segB} {
		c.create(id, 0)
		c.extendTo(id, vfs.BlockSize-300)
	}
	c.flush()
}

// partOverlap has several groups in the pipeline at a time.
func (c *script) partOverlap() {
	const block = vfs.BlockSize
	c.openForPlacing()

	// A body is durable before the journaled batch that precedes it.
	c.extendTo(segA, 2*block-300)
	commit := c.runUntil(faultfs.Write, c.write)
	c.extendTo(segA, 3*block+100)
	c.build()
	commit(nil)
	c.give()

	// A group is committed, applied and checkpointed while the next body is not fsynced.
	c.extendTo(segA, 5*block+100)
	finish := c.runUntil(faultfs.Sync, c.build)
	c.startWrite()
	c.give()
	if !c.over() {
		_, err := c.s.Checkpoint(nil)
		c.check(err)
	}
	finish(nil)
	c.flush()

	// Later groups are built first, one of them in the same file. All then share a barrier.
	c.extendTo(segA, 7*block+100)
	finish = c.runUntil(faultfs.Write, c.build)
	c.extendTo(segB, 3*block+100)
	c.build()
	c.extendTo(segA, 9*block+100)
	c.build()
	c.wantPlaced(0, c.startWrite)
	before := c.s.Stats()
	finish(nil)
	if now := c.s.Stats(); !c.forgiving && (now.Groups != before.Groups+1 || now.Placed != before.Placed+4*block) {
		c.t.Errorf("the statistics went from %+v to %+v", before, now)
	}
	c.flush()

	// A fence follows a group that is built and not committed.
	c.extendTo(segB, 5*block+100)
	c.build()
	c.fence(segB, nil)
}

func TestCrashWithOverlappingGroups(t *testing.T) {
	inv.Covers(t, "INV-D3", "INV-D6", "INV-D13", "INV-R2")
	crashAndVerifyOffline(t, (*script).partOverlap)
}

func TestFailEachOperationOfOverlappingGroups(t *testing.T) {
	inv.Covers(t, "INV-D8")
	failEachOperation(t, 50, (*script).partOverlap)
}

func TestFailedBuildFailsAllGroupsOnceTheirDataIsUnused(t *testing.T) {
	inv.Covers(t, "INV-D8")
	scripted(t, func(c *script) {
		c.openForPlacing()
		results := make(chan error, 2)
		var finish []func(error)
		for _, id := range []storage.SegmentID{segA, segB} {
			h, b := testBatch(c.t, 1, 1, 2*vfs.BlockSize)
			c.check(c.s.Append(id, h, b, func(err error) { results <- err }))
			finish = append(finish, c.runUntil(faultfs.Write, c.build))
		}
		c.startWrite()
		finish[0](faultfs.ErrInjected)
		if len(results) > 0 {
			c.t.Error("appends were completed while a builder was reading their data")
		}
		finish[1](nil)
		c.startWrite()
		for range 2 {
			wantErr(c.t, "append", <-results, storage.ErrStorageFailed)
		}
	})
}

func TestRunPlacesAGroupWhileThePreviousOneCommits(t *testing.T) {
	scripted(t, func(c *script) {
		c.openForPlacing()
		defer run(c.t, c.s)()
		synctest.Wait()
		commit := c.runUntil(faultfs.Write, func() { c.extend(segA, 1, 10) })
		finish := c.runUntil(faultfs.Sync, func() { c.extendTo(segA, 3*vfs.BlockSize) })
		commit(nil)
		c.wantPlaced(2, func() { finish(nil) })
		readAllRecords(c.t, c.s, segA, 0, 3)
		c.s = nil // run closes it
	})
}

// Bytes that stayed pending would add up until the journal refuses all appends.
func TestJoinedGroupsLeaveNothingPending(t *testing.T) {
	scripted(t, func(c *script) {
		c.partOverlap()
		c.flush()
		if pending := c.s.j.Stats().Pending; pending != 0 {
			c.t.Errorf("%d bytes are pending", pending)
		}
	})
}

func TestRecoveredBatchMayBeReusedBeforeItIsWritten(t *testing.T) {
	scripted(t, func(c *script) {
		c.create(segA, 0)
		c.flush()
		c.fence(segA, nil)
		h, b := testBatch(c.t, 0, 1, 100)
		c.check(c.s.AppendRecovered(segA, h, b, func(err error) { c.check(err) }))
		clear(b)
		c.flush()
		readAllRecords(c.t, c.s, segA, 0, 1)
	})
}
