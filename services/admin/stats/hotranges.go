package stats

import (
	"cmp"
	"context"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// A hot range has hotFactor times an even share of its topic's records. That share is kept
	// between minHotShare and maxHotShare, so that it also means something for 2 or 2,000 ranges.
	hotFactor                = 3
	minHotShare, maxHotShare = 0.1, 0.8
	// minHotRecords is per second. Below it, chance alone makes ranges uneven.
	minHotRecords = 50

	maxHotRanges = 10
	// maxRangeRates limits a broker's report to its busiest ranges.
	maxRangeRates = 4096
)

// rangeRates holds the write rates of ranges, summed over the brokers that have reported theirs.
type rangeRates struct {
	byRange   map[storage.RangeID]Rate
	reporters map[storage.BrokerID]bool
}

// listRangeRates returns this broker's share of the rates.
func (s *Service) listRangeRates(queries []*intrav1.TopicQuery) *intrav1.RangeRates {
	wanted := map[storage.TopicUID]bool{}
	for _, query := range queries {
		wanted[storage.TopicUID(query.GetUid())] = true
	}
	out := &intrav1.RangeRates{}
	for id, rate := range s.deps.RangeFlows() {
		if wanted[id.Topic] || wanted[storage.TopicUID{}] {
			out.Ranges = append(out.Ranges,
				&intrav1.RangeRate{Range: rpc.RangeKey(id), Records: rate.Records, Bytes: rate.Bytes})
		}
	}
	slices.SortFunc(out.Ranges, func(a, b *intrav1.RangeRate) int { return cmp.Compare(b.Records, a.Records) })
	out.Ranges = out.Ranges[:min(len(out.Ranges), maxRangeRates)]
	return out
}

func sumRangeRates(reports map[storage.BrokerID]*intrav1.MeasureResponse) rangeRates {
	sums := rangeRates{byRange: map[storage.RangeID]Rate{}, reporters: map[storage.BrokerID]bool{}}
	for broker, report := range reports {
		sums.reporters[broker] = true
		for _, r := range report.GetRangeRates().GetRanges() {
			if id, err := rpc.ParseRangeKey(r.GetRange()); err == nil {
				sum := sums.byRange[id]
				sums.byRange[id] = Rate{sum.Records + r.GetRecords(), sum.Bytes + r.GetBytes()}
			}
		}
	}
	return sums
}

// isKnown reports false if the range's primary has not responded.
func (r rangeRates) isKnown(owner *metadata.Range) bool {
	return owner.Open == nil || r.reporters[owner.Open.Primary()]
}

func (r rangeRates) describe(owner *metadata.Range) *v1.Throughput {
	rate := r.byRange[owner.ID]
	return &v1.Throughput{RecordsPerSecond: rate.Records, BytesPerSecond: rate.Bytes}
}

func (r rangeRates) listRanges(t *metadata.Topic) (out []*v1.RangeStats) {
	for _, owner := range t.Owners() {
		if r.isKnown(owner) {
			out = append(out, &v1.RangeStats{Range: numberRange(t, owner), Produced: r.describe(owner)})
		}
	}
	return out
}

func numberRange(t *metadata.Topic, r *metadata.Range) *v1.RangeNumber {
	return &v1.RangeNumber{Seq: r.ID.Seq, KafkaPartition: t.PartitionOf(r)}
}

// findHot returns the topic's hot range, or nil. splitAt has the rates above which the topic's
// policy splits a range, or infinities.
func (r rangeRates) findHot(t *metadata.Topic, splitAt Rate) *v1.HotRange {
	owners := t.Owners()
	var total float64
	var busiest *metadata.Range
	for _, owner := range owners {
		if !r.isKnown(owner) {
			return nil // the other ranges would seem to have all writes
		}
		total += r.byRange[owner.ID].Records
		if busiest == nil || r.byRange[owner.ID].Records > r.byRange[busiest.ID].Records {
			busiest = owner
		}
	}
	if total == 0 || t.IsStaging() {
		return nil
	}
	rate := r.byRange[busiest.ID]
	share := rate.Records / total
	isUneven := share >= min(max(hotFactor/float64(len(owners)), minHotShare), maxHotShare)
	// A hot key keeps a topic at one range, which has nothing to be compared with but its policy.
	needsSplit := rate.Records > splitAt.Records || rate.Bytes > splitAt.Bytes
	isBusy := needsSplit || (len(owners) > 1 && rate.Records >= minHotRecords)
	if !isUneven || !isBusy {
		return nil
	}
	return &v1.HotRange{Topic: t.Name, Range: numberRange(t, busiest), Share: share, Produced: r.describe(busiest)}
}

// ListHotRanges returns the busiest hot ranges of the cluster. It visits only the topics that have
// recent writes, needs no quorum, and checks no grant.
func (s *Service) ListHotRanges(ctx context.Context) (hot []*v1.HotRange) {
	reports, _ := s.askBrokers(ctx, []*metadata.Topic{nil}, true)
	rates, written := sumRangeRates(reports), map[storage.TopicUID]bool{}
	for id := range rates.byRange {
		written[id.Topic] = true
	}
	for uid := range written {
		if t, exists := s.deps.CachedTopic(uid); exists && t.State == metadata.TopicActive {
			if h := rates.findHot(t, s.deps.SplitRate(t)); h != nil {
				hot = append(hot, h)
			}
		}
	}
	slices.SortFunc(hot, func(a, b *v1.HotRange) int {
		return cmp.Compare(b.GetProduced().GetRecordsPerSecond(), a.GetProduced().GetRecordsPerSecond())
	})
	return hot[:min(len(hot), maxHotRanges)]
}
