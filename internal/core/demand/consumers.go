package demand

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
)

const (
	// minIdle is how many members must be idle. One may be a standby.
	minIdle = 2
	// minBacklog is the smallest backlog of a group that is behind, as a share of the records that
	// the group commits in SplitAfter. A group that keeps up also has a backlog, between commits.
	minBacklog = 1.0 / windows
	// maxGain is the share of its commits by which a group may reduce its backlog, and still count
	// as not catching up. A backlog varies with the times of commits.
	maxGain = 0.1
	// maxPeriods is the longest time over which a group is judged, in periods of SplitAfter. One
	// period is too short for a group that takes minutes for a record.
	maxPeriods = 16
)

// lagSample is the state of a group at one time.
type lagSample struct {
	at                 time.Duration
	committed, backlog float64
}

// isCrowded reports whether a group has idle members for which a split could make work. It cannot
// if nothing is written, because the existing backlog stays in the ranges that have it.
func (t *Topic) isCrowded(g Group) bool {
	// A group that has not reached the active ranges yet can have more or fewer positions.
	idle := g.Members - max(g.Positions, len(t.Ranges))
	if !t.Policy.SplitForConsumers || idle < minIdle || t.room() <= 0 {
		return false
	}
	return slices.ContainsFunc(t.Ranges, func(r Range) bool { return r.Mean.Records > 0 })
}

// observeGroups keeps the samples of each crowded group since it fell behind, up to maxPeriods.
func (h *History) observeGroups(t *Topic, now time.Duration) {
	earlier := h.lags
	h.lags = nil
	for _, g := range t.Groups {
		if !t.isCrowded(g) {
			continue
		}
		sample := lagSample{at: now, committed: float64(g.Committed)}
		for _, records := range g.Backlog {
			sample.backlog += float64(records)
		}
		samples := append(earlier[g.Name], sample)
		for len(samples) > 1 && (now-samples[1].at)/maxPeriods >= t.Policy.SplitAfter {
			samples = samples[1:]
		}
		for len(samples) > 0 && !isBehind(samples) {
			samples = samples[1:]
		}
		if len(samples) > 0 {
			put(&h.lags, g.Name, samples)
		}
	}
}

// hasGroupBehind reports whether a group has been behind for so long that a split may follow.
func (h *History) hasGroupBehind() bool {
	for _, samples := range h.lags {
		if h.last-samples[0].at >= h.policy.SplitAfter/4 {
			return true
		}
	}
	return false
}

// isBehind reports whether the backlog was more than the usual uncommitted records in each sample.
func isBehind(samples []lagSample) bool {
	committed := max(samples[len(samples)-1].committed-samples[0].committed, 0)
	return !slices.ContainsFunc(samples, func(s lagSample) bool { return s.backlog <= minBacklog*committed })
}

// isLosing reports whether a group has committed between two samples, without catching up.
func isLosing(from, to lagSample) bool {
	committed := to.committed - from.committed
	return committed > 0 && from.backlog-to.backlog <= maxGain*committed
}

// isOverworked reports whether a group has been losing in each third of the last period, or of a
// multiple of it. A time with an outage also has commits and a growing backlog, but one of its
// thirds has no commit, or is free of the outage.
func isOverworked(samples []lagSample, period, now time.Duration) bool {
	for first := len(samples) - 4; first >= 0; first-- {
		if now-samples[first].at < period {
			continue
		}
		s := samples[first:]
		last := len(s) - 1
		if isLosing(s[0], s[last/3]) && isLosing(s[last/3], s[2*last/3]) && isLosing(s[2*last/3], s[last]) {
			return true
		}
		period *= 2
	}
	return false
}

// splitForConsumers gives each member of an overworked group a range, by splitting the ranges with
// the most backlog.
func (h *History) splitForConsumers(t *Topic, now time.Duration) Change {
	for _, g := range t.Groups {
		if !isOverworked(h.lags[g.Name], t.Policy.SplitAfter, now) {
			continue
		}
		var pieces []piece
		for _, r := range t.Ranges {
			pieces = append(pieces, newPiece(r.Slice, traffic.Rate{Records: float64(g.Backlog[r.ID])}, h.keys[r.ID]))
		}
		splits := planSplits(pieces, min(t.room(), g.Members-len(t.Ranges)), func(low, high traffic.Rate) float64 {
			if !isEven(low.Records, high.Records) {
				return 0
			}
			return low.Records + high.Records
		})
		if len(splits) > 0 {
			delete(h.lags, g.Name) // if the split is refused, it is repeated after SplitAfter
			decision := Decision{Cause: CauseConsumers, Amount: uint64(g.Members), Group: g.Name}
			return Change{Decision: decision, Splits: splits}
		}
	}
	return Change{}
}
