// Package stats computes statistics and the storage map. Sealed segments are counted from the
// metadata. Open segments and rates are known only to individual brokers, so each is asked once per
// call. No state or goroutine outlives a call.
package stats

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

const (
	maxTopics = 100
	// readConcurrency limits the metadata reads of one call.
	readConcurrency = 16
)

// Rate is records and bytes per second.
type Rate struct{ Records, Bytes float64 }

// Deps are the service's collaborators.
type Deps struct {
	Self      storage.BrokerID
	ReadTopic func(ctx context.Context, name string) (*metadata.Topic, error)
	// CountSealed returns the number of retained records in the sealed segments of a range.
	CountSealed func(context.Context, *metadata.Range) uint64
	// Segment describes a replica on this broker.
	Segment func(storage.SegmentID) (rangelog.Info, error)
	// Flow returns a topic's rates on this broker. The zero UID selects all topics.
	Flow func(storage.TopicUID) (produced, fetched Rate)
	// RangeFlows returns this broker's share of the write rates of ranges.
	RangeFlows func() map[storage.RangeID]Rate
	// SplitRate returns the rates above which a topic's policy splits a range, or infinities.
	SplitRate   func(*metadata.Topic) Rate
	CachedTopic func(storage.TopicUID) (*metadata.Topic, bool)
	// CountFeeds returns how many feeds this broker serves.
	CountFeeds func() int64
	// Others returns all other brokers, and Offline reports whether one is not worth asking.
	Others   func() []storage.BrokerID
	Offline  func(storage.BrokerID) bool
	Peers    *rpc.Peers
	KeyIndex KeyIndex // may be nil
}

// KeyIndex counts the offsets that are not indexed yet.
type KeyIndex interface {
	CountLocalBacklog(storage.TopicUID) uint64
	CountEvictedBacklog(*metadata.Topic) (n uint64, on bool)
}

// Service implements admin.Stats and intrav1connect.StatsServiceHandler.
type Service struct {
	deps        Deps
	peerTimeout time.Duration // bounds the wait for other brokers
}

// New returns the service.
func New(deps Deps) *Service { return &Service{deps: deps, peerTimeout: 2 * time.Second} }

// GetTopicStats sums the statistics of topics over all brokers.
func (s *Service) GetTopicStats(ctx context.Context, req *v1.GetTopicStatsRequest) (*v1.GetTopicStatsResponse, error) {
	topics, err := s.readTopics(ctx, req.GetTopics())
	if err != nil {
		return nil, err
	}
	reports, unanswered := s.askBrokers(ctx, topics, true)
	out, rates := &v1.GetTopicStatsResponse{UnreachableBrokers: unanswered}, sumRangeRates(reports)
	for i, t := range topics {
		shares := map[storage.BrokerID]*intrav1.TopicMeasure{}
		for id, report := range reports {
			shares[id] = report.GetTopics()[i]
		}
		out.Topics = append(out.Topics, s.sumTopic(ctx, t, shares))
		out.Topics[i].UnindexedOffsets = s.sumUnindexed(t, shares)
		out.Topics[i].HotRange = rates.findHot(t, s.deps.SplitRate(t))
		if req.GetWithRanges() {
			out.Topics[i].Ranges = rates.listRanges(t)
		}
	}
	return out, nil
}

// sumUnindexed returns nil without a key index, or if a share is missing. Other brokers take over
// the share of an offline one.
func (s *Service) sumUnindexed(t *metadata.Topic, shares map[storage.BrokerID]*intrav1.TopicMeasure) *uint64 {
	if s.deps.KeyIndex == nil {
		return nil
	}
	n, on := s.deps.KeyIndex.CountEvictedBacklog(t)
	if !on {
		return nil
	}
	for _, id := range append(s.deps.Others(), s.deps.Self) {
		if shares[id] == nil && !s.deps.Offline(id) {
			return nil
		}
		n += shares[id].GetUnindexed()
	}
	return &n
}

// GetClusterStats sums the rates of all topics, and the open feeds, over all brokers.
func (s *Service) GetClusterStats(
	ctx context.Context,
	_ *v1.GetClusterStatsRequest,
) (*v1.GetClusterStatsResponse, error) {
	reports, unanswered := s.askBrokers(ctx, []*metadata.Topic{nil}, false)
	out := &v1.GetClusterStatsResponse{
		Produced:           &v1.Throughput{},
		Fetched:            &v1.Throughput{},
		UnreachableBrokers: unanswered,
	}
	var feeds uint64
	for _, report := range reports {
		addRates(out.Produced, out.Fetched, report.GetTopics()[0])
		feeds += report.GetOpenFeeds()
	}
	out.OpenFeeds = &feeds
	return out, nil
}

func addRates(produced, fetched *v1.Throughput, share *intrav1.TopicMeasure) {
	produced.RecordsPerSecond += share.GetProducedRecords()
	produced.BytesPerSecond += share.GetProducedBytes()
	fetched.RecordsPerSecond += share.GetFetchedRecords()
	fetched.BytesPerSecond += share.GetFetchedBytes()
}

// readTopics returns those of the topics that exist.
func (s *Service) readTopics(ctx context.Context, names []string) ([]*metadata.Topic, error) {
	if len(names) == 0 || len(names) > maxTopics {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d topics: want 1 to %d", len(names), maxTopics)
	}
	topics := make([]*metadata.Topic, len(names))
	reads, ctx := each.WithContext(ctx)
	reads.SetLimit(readConcurrency)
	for i, name := range names {
		reads.Go(func() (err error) {
			if err := metadata.ValidTopicName(name); err != nil {
				return &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
			}
			if topics[i], err = s.deps.ReadTopic(ctx, name); errors.Is(err, storage.ErrTopicNotFound) {
				return nil
			}
			return err
		})
	}
	err := reads.Wait()
	return slices.DeleteFunc(topics, func(t *metadata.Topic) bool { return t == nil }), err
}

// askBrokers returns the reports of the brokers that respond, and the IDs of the others. A nil
// topic stands for the rates of all topics.
func (s *Service) askBrokers(
	ctx context.Context, topics []*metadata.Topic, wantsRangeRates bool,
) (reports map[storage.BrokerID]*intrav1.MeasureResponse, unanswered []string) {
	brokers := append(s.deps.Others(), s.deps.Self)
	slices.Sort(brokers)
	ctx, cancel := context.WithTimeout(ctx, s.peerTimeout)
	defer cancel()
	reports = map[storage.BrokerID]*intrav1.MeasureResponse{}
	var mu sync.Mutex
	var calls each.Group
	for _, id := range brokers {
		calls.Go(func() {
			report, err := s.askBroker(ctx, id, topics, wantsRangeRates)
			if err == nil && len(report.GetTopics()) == len(topics) {
				mu.Lock()
				defer mu.Unlock()
				reports[id] = report
			}
		})
	}
	calls.Wait()
	for _, id := range brokers {
		if reports[id] == nil {
			unanswered = append(unanswered, id.String())
		}
	}
	return reports, unanswered
}

func (s *Service) askBroker(
	ctx context.Context, id storage.BrokerID, topics []*metadata.Topic, wantsRangeRates bool,
) (*intrav1.MeasureResponse, error) {
	req := &intrav1.MeasureRequest{WantsRangeRates: wantsRangeRates}
	for _, t := range topics {
		if t == nil {
			req.Topics = append(req.Topics, &intrav1.TopicQuery{Uid: make([]byte, len(storage.TopicUID{}))})
			continue
		}
		query := &intrav1.TopicQuery{Uid: t.UID[:]}
		for _, open := range listOpen(t, id) {
			query.Open = append(query.Open, rpc.SegmentKey(open))
		}
		req.Topics = append(req.Topics, query)
	}
	if id == s.deps.Self {
		return s.Measure(ctx, req)
	}
	if s.deps.Offline(id) {
		return nil, storage.ErrUnavailable
	}
	peer, err := s.deps.Peers.Client(id)
	if err != nil {
		return nil, err
	}
	return intrav1connect.NewStatsServiceClient(peer).Measure(ctx, req)
}

// listOpen returns the open segments of which a broker is the primary.
func listOpen(t *metadata.Topic, primary storage.BrokerID) (open []storage.SegmentID) {
	for _, r := range t.Ranges() {
		if r.Open != nil && r.Open.Primary() == primary {
			open = append(open, r.Open.ID)
		}
	}
	return open
}

func countSealedBytes(r *metadata.Range) (bytes uint64) {
	for _, seg := range r.Sealed {
		if seg.DeleteTime() == 0 {
			bytes += seg.DataBytes
		}
	}
	return bytes
}

// CountSealedBytes returns the size of a topic's retained sealed segments, before replication.
func CountSealedBytes(t *metadata.Topic) (bytes uint64) {
	for _, r := range t.Ranges() {
		bytes += countSealedBytes(r)
	}
	return bytes
}

// MeasureRanges returns the retained bytes of each range of the topics. It omits the open segments
// of brokers that do not respond, and checks no grant.
func (s *Service) MeasureRanges(ctx context.Context, topics []*metadata.Topic) map[storage.RangeID]uint64 {
	sizes := map[storage.RangeID]uint64{}
	reports, _ := s.askBrokers(ctx, topics, false)
	for i, t := range topics {
		for _, r := range t.Ranges() {
			sizes[r.ID] = countSealedBytes(r)
		}
		for id, report := range reports {
			if open, bytes := listOpen(t, id), report.GetTopics()[i].GetSegmentBytes(); len(open) == len(bytes) {
				for j := range open {
					sizes[open[j].Range] += bytes[j]
				}
			}
		}
	}
	return sizes
}

// sumTopic adds the brokers' shares to what the metadata records.
func (s *Service) sumTopic(
	ctx context.Context, t *metadata.Topic, shares map[storage.BrokerID]*intrav1.TopicMeasure,
) *v1.TopicStats {
	out := &v1.TopicStats{Topic: t.Name, Produced: &v1.Throughput{}, Fetched: &v1.Throughput{}}
	var records, bytes uint64
	complete := true
	for _, r := range t.Ranges() {
		records += s.deps.CountSealed(ctx, r)
		bytes += countSealedBytes(r)
		complete = complete && (r.Open == nil || shares[r.Open.Primary()] != nil)
	}
	for _, share := range shares {
		records += share.GetOffsets() - share.GetControls()
		bytes += share.GetBytes()
		complete = complete && !share.GetIncomplete()
		addRates(out.Produced, out.Fetched, share)
	}
	if complete {
		out.Records, out.Bytes = &records, &bytes
	}
	return out
}

// Measure returns this broker's share of the statistics.
func (s *Service) Measure(_ context.Context, req *intrav1.MeasureRequest) (*intrav1.MeasureResponse, error) {
	out := &intrav1.MeasureResponse{OpenFeeds: new(uint64(s.deps.CountFeeds()))}
	for _, query := range req.GetTopics() {
		if len(query.GetUid()) != len(storage.TopicUID{}) {
			return nil, fmt.Errorf("topic uid of %d bytes: %w", len(query.GetUid()), storage.ErrInvalid)
		}
		produced, fetched := s.deps.Flow(storage.TopicUID(query.GetUid()))
		share := &intrav1.TopicMeasure{
			ProducedRecords: produced.Records, ProducedBytes: produced.Bytes,
			FetchedRecords: fetched.Records, FetchedBytes: fetched.Bytes,
		}
		if s.deps.KeyIndex != nil {
			share.Unindexed = s.deps.KeyIndex.CountLocalBacklog(storage.TopicUID(query.GetUid()))
		}
		for _, key := range query.GetOpen() {
			id, err := rpc.ParseSegmentKey(key)
			if err != nil {
				return nil, err
			}
			info, err := s.deps.Segment(id)
			// The list has an entry for each segment of the query, even after an error.
			share.SegmentBytes = append(share.SegmentBytes, uint64(info.Queued))
			switch {
			case err == nil:
				offsets := uint64(info.End.Next() - info.Base)
				share.Offsets += offsets
				share.Controls += min(info.Controls, offsets)
				share.Bytes += uint64(info.Queued)
			case !errors.Is(err, storage.ErrUnknownSegment): // that one is not opened yet, and empty
				share.Incomplete = true
			}
		}
		out.Topics = append(out.Topics, share)
	}
	if req.GetWantsRangeRates() {
		out.RangeRates = s.listRangeRates(req.GetTopics())
	}
	return out, nil
}
