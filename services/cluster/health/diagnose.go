// Package health finds brokers that run but only half work: a disk hangs, or
// calls between two brokers fail. Such a broker is degraded. It is not chosen
// as a primary, hands over its metadata leaderships and turns clients away, but
// remains a replica and a voter.
//
// The verdict affects availability only. Brokers may disagree for a moment, and
// no data is deleted and no quorum is changed because of it.
//
// diagnose.go decides, peers.go chooses whom to probe, and both are pure. Monitor
// and Disk observe; their Run methods own all goroutines. Nothing is stored.
package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/storage"
)

// Report is what one broker observes.
type Report struct {
	// DiskStalled is set while a write to one of its disks is overdue.
	DiskStalled bool
	// DiskHung is set once that has lasted for confirmSweeps intervals.
	DiskHung bool
	// Unreachable are the brokers that did not answer its last probe.
	Unreachable []storage.BrokerID
	// SegmentsBehind is the result of Deps.SegmentsBehind. It affects no verdict.
	SegmentsBehind int
	// Space is the result of Deps.Space, or nil. It affects no verdict.
	Space *space.Report
	// Relayed are the answers to its last probes that report a fault. They relay nothing
	// themselves, so an old report cannot circulate.
	Relayed map[storage.BrokerID]Report
}

func (r Report) hasFault() bool { return r.DiskStalled || len(r.Unreachable) > 0 }

// findRelayed returns the report of a broker that could not be asked, if a response relays it.
// Without it, this broker would see only its own link to that one fail, and might blame itself.
func findRelayed(id storage.BrokerID, responses []Report) Report {
	for _, response := range responses {
		if report, found := response.Relayed[id]; found {
			return report
		}
	}
	return Report{}
}

// diagnose returns the degraded brokers with a reason for each, so that the
// rest have working disks and all reach each other. reports has an entry for
// each live broker, empty if nothing is known.
//
// Unless the rest is a majority, no broker is degraded: there would be no better
// place for the work.
func diagnose(reports map[storage.BrokerID]Report, readOnly func(storage.BrokerID) bool) map[storage.BrokerID]string {
	degraded := map[storage.BrokerID]string{}
	var healthy []storage.BrokerID
	for _, id := range slices.Sorted(maps.Keys(reports)) {
		if reports[id].DiskStalled {
			degraded[id] = "its disk does not complete writes"
		} else {
			healthy = append(healthy, id)
		}
	}
	for 2*len(healthy) > len(reports) {
		broken := findBrokenLinks(healthy, reports)
		if len(broken) == 0 {
			return degraded
		}
		// Neither end of a single broken link is to blame. Give up one that
		// cannot write anyway; else the id makes all brokers choose alike.
		blame := func(id storage.BrokerID) int {
			if len(broken[id]) > 0 && readOnly(id) {
				return 2*len(broken[id]) + 1
			}
			return 2 * len(broken[id])
		}
		worst := slices.MaxFunc(healthy, func(a, b storage.BrokerID) int {
			return cmp.Or(cmp.Compare(blame(a), blame(b)), cmp.Compare(a, b))
		})
		degraded[worst] = fmt.Sprintf("calls between it and broker %s fail", strings.Join(broken[worst], ", "))
		healthy = slices.DeleteFunc(healthy, func(id storage.BrokerID) bool { return id == worst })
	}
	return nil
}

// findBrokenLinks names, for each of brokers, the others that it cannot call or
// that cannot call it.
func findBrokenLinks(brokers []storage.BrokerID, reports map[storage.BrokerID]Report) map[storage.BrokerID][]string {
	broken := map[storage.BrokerID][]string{}
	for i, a := range brokers {
		for _, b := range brokers[i+1:] {
			if slices.Contains(reports[a].Unreachable, b) || slices.Contains(reports[b].Unreachable, a) {
				broken[a] = append(broken[a], b.String())
				broken[b] = append(broken[b], a.String())
			}
		}
	}
	return broken
}

const (
	// confirmSweeps is how many sweeps in a row must find a fault to degrade a
	// broker. When one dies or returns, its peers notice up to three sweeps apart.
	// Until then that looks like one broken link, and may point at its healthy end.
	confirmSweeps = 4
	// clearSweeps is how many sweeps in a row restore it.
	clearSweeps = 2
)

// verdict is a broker's debounced diagnosis.
type verdict struct {
	reason   string // empty while it is healthy
	contrary int    // consecutive diagnoses that disagree
}

// applyDiagnosis returns the verdict after one more round. sweep is the number of rounds in a
// sweep. A hung disk needs no confirmation, because its broker has timed it.
func (v verdict) applyDiagnosis(reason string, diskHung bool, sweep int) verdict {
	needed := confirmSweeps
	if v.reason != "" {
		needed = clearSweeps
	}
	v.contrary++
	agrees := (reason == "") == (v.reason == "")
	isConfirmed := v.contrary > (needed-1)*sweep || (diskHung && reason != "")
	if agrees || isConfirmed {
		return verdict{reason: reason}
	}
	return v
}
