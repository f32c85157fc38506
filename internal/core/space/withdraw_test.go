package space

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const sealedEnd = 3

func countHolders(replicas []storage.End, end storage.End) (n int) {
	for _, held := range replicas {
		if held >= end {
			n++
		}
	}
	return n
}

// exploreWithdrawals lets the partial replicas withdraw in every order, with every subset of the
// others responding. It reports whether any can withdraw.
func exploreWithdrawals(t *testing.T, replicas []storage.End, quorum, wanted int) (canWithdraw bool) {
	for i, held := range replicas {
		others := slices.Delete(slices.Clone(replicas), i, i+1)
		for responding := range 1 << len(others) {
			w := Withdrawal{End: sealedEnd, Held: held, Quorum: quorum, Wanted: wanted}
			for k, end := range others {
				if responding&(1<<k) != 0 {
					w.Others = append(w.Others, end)
				}
			}
			if held == sealedEnd || !w.IsSafe() {
				continue
			}
			// The replicas that do not respond may be lost.
			if countHolders(w.Others, held) < quorum || countHolders(w.Others, sealedEnd) == 0 {
				t.Fatalf("%+v endangers records", w)
			}
			canWithdraw = true
			exploreWithdrawals(t, others, quorum, wanted)
		}
	}
	return canWithdraw
}

func TestWithdrawalsKeepAQuorumAndRevealMissingCopies(t *testing.T) {
	inv.Covers(t, "INV-N2", "INV-R1")
	var grow func(replicas []storage.End)
	grow = func(replicas []storage.End) {
		n, complete := len(replicas), countHolders(replicas, sealedEnd)
		for quorum := 1; quorum <= n; quorum++ {
			canWithdraw := exploreWithdrawals(t, replicas, quorum, n)
			if !canWithdraw && quorum < n && complete > 0 && complete < n {
				t.Fatalf("the replicas %v with a quorum of %d all keep counting", replicas, quorum)
			}
		}
		for end := storage.End(1); end <= sealedEnd && n < 5; end++ {
			grow(append(slices.Clone(replicas), end))
		}
	}
	grow(nil)
}

func TestCorruptReplicaWithdrawsIfAllOthersAreIntact(t *testing.T) {
	for wanted := 1; wanted <= 3; wanted++ {
		for intact := range wanted {
			w := Withdrawal{End: sealedEnd, Held: sealedEnd, Quorum: wanted, Wanted: wanted}
			w.Others = slices.Repeat([]storage.End{sealedEnd}, intact)
			if want := intact > 0 && intact == wanted-1; w.IsSafe() != want {
				t.Errorf("%+v: want %v", w, want)
			}
		}
	}
}
