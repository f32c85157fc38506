package groups

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// send polls with the reader's member and cursor, and returns how many linearizable reads that
// took.
func (r *reader) send(req *v1.PollRequest) (reads int, _ error) {
	req.Topic, req.Group, req.Member, req.Cursor = "orders", "bills", r.member, r.cursor
	r.c.reads = 0
	out, err := r.s.Poll(r.c.t.Context(), req)
	if err == nil {
		r.cursor = out.GetPage().GetCursor()
	}
	return r.c.reads, err
}

func TestOnlyASettledLongPollSkipsItsLinearizableRead(t *testing.T) {
	inv.Covers(t, "INV-C15")
	synctest.Test(t, func(t *testing.T) {
		c, s := newCluster(t, 2)
		a, b := &reader{c: c, s: s}, &reader{c: c, s: s}
		check := func(when string, r *reader, req *v1.PollRequest, want int) {
			t.Helper()
			if reads, err := r.send(req); reads != want || err != nil {
				t.Errorf("%s: got %d reads and %v, want %d", when, reads, err, want)
			}
		}
		a.poll()
		check("without a recent state", a, &v1.PollRequest{WaitMs: 1000}, 1)
		c.recent = c.machine.View()
		check("with one", a, &v1.PollRequest{WaitMs: 1000}, 0)
		check("with a short wait", a, &v1.PollRequest{WaitMs: 999}, 1)
		check("asking for the tail", a, &v1.PollRequest{WaitMs: 1000, WantAtTail: true}, 1)

		b.poll()
		check("for a member that the recent state lacks", b, &v1.PollRequest{WaitMs: 1000}, 1)
		a.poll()
		check("with a newer cursor", a, &v1.PollRequest{WaitMs: 1000, Worked: a.cursor}, 1)

		c.recent, a.cursor = c.machine.View(), "damaged"
		reads, err := a.send(&v1.PollRequest{WaitMs: 1000})
		if _, _, detail, _ := rpc.Describe(err); detail.GetReason() != v1.Reason_INVALID_CURSOR || reads != 1 {
			t.Errorf("a damaged cursor: got %v after %d reads, want INVALID_CURSOR after one", err, reads)
		}
	})
}

func TestMemberLearnsOfARevocationOnlyAfterTheLease(t *testing.T) {
	inv.Covers(t, "INV-G1")
	calls := map[string]func(*reader) (*v1.Assignment, error){
		"Poll": func(r *reader) (*v1.Assignment, error) { return r.poll().GetAssignment(), nil },
		"Heartbeat": func(r *reader) (*v1.Assignment, error) {
			req := &v1.HeartbeatRequest{Topic: "orders", Group: "bills", Member: r.member}
			out, err := r.s.Heartbeat(r.c.t.Context(), req)
			return out.GetAssignment(), err
		},
		"Commit": func(r *reader) (*v1.Assignment, error) {
			req := &v1.CommitRequest{Topic: "orders", Group: "bills", Member: r.member, Cursor: r.cursor}
			out, err := r.s.Commit(r.c.t.Context(), req)
			return out.GetAssignment(), err
		},
	}
	for name, call := range calls {
		synctest.Test(t, func(t *testing.T) {
			c, s := newCluster(t, 4)
			a := &reader{c: c, s: s}
			a.poll()
			for _, isFirst := range []bool{true, false} { // the second join continues the rebalance
				(&reader{c: c, s: s}).poll()
				began := time.Now()
				got, err := call(a)
				if err != nil || !got.GetCommitWanted() {
					t.Fatalf("%s: got %v and %v, want a revoked range", name, got, err)
				}
				if waited := time.Since(began); (waited > time.Duration(group.ViewLease)) != isFirst {
					t.Errorf("%s has waited for %v; first revocation: %t", name, waited, isFirst)
				}
			}
		})
	}
}

// A replica that starts from a snapshot must delay a revocation like all others.
func TestSnapshotHasTheSettledGeneration(t *testing.T) {
	c, s := newCluster(t, 2)
	(&reader{c: c, s: s}).poll()
	(&reader{c: c, s: s}).poll()
	var snapshot bytes.Buffer
	restored := metadata.New(storage.CurrentLevel)
	if err := errors.Join(c.machine.View().WriteSnapshot(&snapshot), restored.Restore(&snapshot)); err != nil {
		t.Fatal(err)
	}
	if g := restored.View().Group(metadata.GroupID{Topic: topic, Name: "bills"}); g.Settled != 1 || g.Generation != 2 {
		t.Errorf("generation %d was last settled in %d, want 2 and 1", g.Generation, g.Settled)
	}
}
