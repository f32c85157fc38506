package broker

import (
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/stats"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/cluster/zones"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/storage"
)

// identifyTelemetry passes on what the start has learned about this broker so far.
func (b *Broker) identifyTelemetry() {
	id := telemetry.Identity{ClusterName: b.cfg.ClusterName, Zone: b.cfg.Attributes[zones.Attribute]}
	if b.dir != nil {
		m := b.dir.Marker()
		id.ClusterID, id.BrokerID = m.Cluster, m.Broker
	}
	b.telemetry.Identify(id)
}

// countRefusal may be called before the broker has its metadata.
func (b *Broker) countRefusal(r admission.Refusal) {
	var topic storage.TopicUID
	if cp, isOpen := b.backEdges.controlPlane.Lookup(); isOpen && r.Topic != "" {
		if t, exists := cp.CachedTopic(r.Topic); exists {
			topic = t.UID
		}
	}
	b.telemetry.Refused(r, topic)
}

// listRefusals returns the recent refusals, with the advice that Kafka's protocol cannot carry.
func (b *Broker) listRefusals() []*v1.RefusedCalls {
	all := b.telemetry.RecentRefusals()
	for _, r := range all {
		if r.GetReason() != admission.ElasticTopic {
			continue
		}
		if t, exists := b.cp.CachedTopic(r.GetTopic()); exists {
			r.Advice = kafka.AdviseConversion(t)
		}
	}
	return all
}

func (b *Broker) findPatternGroups() map[string]string {
	if b.kafkaGroups == nil {
		return nil
	}
	return b.kafkaGroups.FindPatternGroups()
}

func (b *Broker) listBacklogs() (all []*v1.GroupBacklog) {
	for _, l := range b.groups.Lags() {
		all = append(all, &v1.GroupBacklog{
			Topic: l.Topic, Group: l.Group, LagRecords: l.Records, LagSeconds: int64(l.Oldest.Seconds()),
			Members: int32(l.Members), StuckRange: l.StuckRange,
		})
	}
	return all
}

// findSplitRate returns the rates above which a topic's policy splits a range. A rate of 0 splits
// for any traffic, and so does not say what is too much.
func (b *Broker) findSplitRate(t *metadata.Topic) stats.Rate {
	policy, _ := b.cp.CachedPolicyOf(t)
	rate := stats.Rate{Records: math.Inf(1), Bytes: math.Inf(1)}
	if limit := policy.SplitRecordsPerSecond; limit.On && limit.Value > 0 {
		rate.Records = float64(limit.Value)
	}
	if limit := policy.SplitBytesPerSecond; limit.On && limit.Value > 0 {
		rate.Bytes = float64(limit.Value)
	}
	return rate
}

// listSealedSizes covers the topics that this broker coordinates. Empty ones get no series.
func (b *Broker) listSealedSizes() (sizes []telemetry.TopicSize) {
	for _, vnode := range b.cp.Vnodes() {
		if !b.cp.Leader(vnode) {
			continue
		}
		for _, t := range b.cp.CachedTopics(vnode) {
			if bytes := stats.CountSealedBytes(t); bytes > 0 && !t.IsStaging() {
				sizes = append(sizes, telemetry.TopicSize{Topic: t.Name, Bytes: bytes})
			}
		}
	}
	return sizes
}

func (b *Broker) listOpenSizes() (sizes []telemetry.TopicSize) {
	byTopic := map[storage.TopicUID]uint64{}
	for _, load := range b.replicas.Serving() {
		if !load.Empty {
			byTopic[load.Segment.Range.Topic] += uint64(load.Bytes)
		}
	}
	for uid, bytes := range byTopic {
		if t, exists := b.cp.CachedTopicByUID(uid); exists && t.State == metadata.TopicActive && !t.IsStaging() {
			sizes = append(sizes, telemetry.TopicSize{Topic: t.Name, Bytes: bytes})
		}
	}
	return sizes
}

// listMonitoredBrokers leaves out the brokers that were admitted, but have never started.
func (b *Broker) listMonitoredBrokers() (all []telemetry.Broker) {
	registered := b.cp.CachedState().Brokers
	for _, r := range registered {
		if r.Boot > 0 {
			all = append(all, telemetry.Broker{
				ID: r.ID.String(), Name: admin.NameBroker(r, registered), Zone: r.Attributes[zones.Attribute],
				IsSelf: r.ID == b.self, IsOnline: b.offlineFor(r.ID) == 0,
			})
		}
	}
	return all
}

// isHealthReporter reports whether this is the working broker with the lowest ID. The choice needs
// no quorum, whose loss must be reported too.
func (b *Broker) isHealthReporter() bool {
	return !slices.ContainsFunc(b.cp.CachedState().Brokers, func(r root.Broker) bool {
		return r.ID < b.self && r.Ready() && !b.isImpaired(r.ID)
	})
}
