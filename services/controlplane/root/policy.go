package root

import (
	"cmp"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering"
)

// Acks says how many replicas must have a record before it is acknowledged.
type Acks uint8

// Acknowledgement modes.
const (
	AcksQuorum Acks = 1
	AcksAll    Acks = 2
)

// Placement selects the behavior when a replica set cannot span MinDomains.
type Placement uint8

// Soft placement proceeds anyway; hard placement fails.
const (
	PlacementSoft Placement = 1
	PlacementHard Placement = 2
)

// Bounds and defaults of a policy.
const (
	MaxReplicationFactor   = 7
	DefaultSegmentMaxBytes = 256 << 20
	DefaultSegmentMaxAge   = time.Hour
)

// DefaultPolicy is the policy of topics that name none. It always exists, and other policies
// inherit from it.
const DefaultPolicy = "default"

// Policy holds the effective storage settings of a topic. Only MinReplicas and RecordMaxBytes may
// be unset.
type Policy struct {
	Version           uint64 // PolicyVersion at its last change; 0 before bootstrap
	ReplicationFactor int
	MinReplicas       int // live replicas required to open a segment; 0 means the quorum
	Acks              Acks
	SpreadBy          string // broker attribute that defines failure domains, if any
	MinDomains        int
	Placement         Placement
	SegmentMaxBytes   uint64
	SegmentMaxAge     time.Duration

	// Retention limits a topic's sealed segments, local or tiered, by age since the seal and by
	// total size.
	RetentionMaxAge   tiering.Limit[time.Duration]
	RetentionMaxBytes tiering.Limit[uint64]
	// Tiering uploads sealed segments, TieringDelay after the seal, to TieringBucket (empty: the
	// broker's own) in TieringStorageClass (empty: the bucket's).
	Tiering             bool
	TieringBucket       string
	TieringStorageClass string
	TieringDelay        time.Duration
	// LocalRetention limits which uploaded segments keep local replicas.
	LocalRetentionMaxAge   tiering.Limit[time.Duration]
	LocalRetentionMaxBytes tiering.Limit[uint64]

	// A range that exceeds either rate is split automatically while the topic has fewer than
	// MaxRanges.
	SplitBytesPerSecond   tiering.Limit[uint64]
	SplitRecordsPerSecond tiering.Limit[uint64]
	MaxRanges             int
	// SplitForConsumers and MergeAfter enable the other rules of package demand.
	SplitForConsumers bool
	MergeAfter        tiering.Limit[time.Duration]

	// GroupMaxIdle is how long a consumer group without members is kept.
	GroupMaxIdle tiering.Limit[time.Duration]
	// KeyIndex enables the key index.
	KeyIndex bool
	// Compaction and TombstoneRetention are as in tiering.Policy.
	Compaction         bool
	TombstoneRetention tiering.Limit[time.Duration]
	// ValidateKeys and ValidateValues require records that fit the topic's schemas.
	ValidateKeys   bool
	ValidateValues bool
	// RecordMaxBytes is 0 for batch.DefaultLimit. A topic's own limit is in State.SizesOf.
	RecordMaxBytes uint64

	unresolved bool
	// setsTombstones is as in tiering.Policy.
	setsTombstones bool
}

// Tiers returns the settings for the tiering planner. The caller sets ProducerExpiry.
func (p Policy) Tiers() tiering.Policy {
	return tiering.Policy{
		Resolved: !p.unresolved, Tiering: p.Tiering, Delay: p.TieringDelay, RetentionAge: p.RetentionMaxAge,
		RetentionBytes: p.RetentionMaxBytes, LocalAge: p.LocalRetentionMaxAge, LocalBytes: p.LocalRetentionMaxBytes,
		Compaction: p.Compaction, TombstoneRetention: p.TombstoneRetention, SetsTombstones: p.setsTombstones,
	}
}

// WithReplication returns the policy with the replication factor and quorum of an existing segment.
// A factor of 1 leaves it unchanged, because restored segments and losses also record that.
func (p Policy) WithReplication(replicationFactor, quorum int) Policy {
	if replicationFactor == 1 {
		return p
	}
	p.ReplicationFactor = replicationFactor
	p.MinReplicas = 0
	p.MinDomains = 1
	p.Acks = AcksQuorum
	p.Placement = PlacementSoft
	if quorum > p.Quorum() {
		p.Acks = AcksAll
	}
	return p
}

// Quorum is how many replicas of a segment opened under this policy must have a record before it is
// acknowledged.
func (p Policy) Quorum() int {
	if p.Acks == AcksAll {
		return p.ReplicationFactor
	}
	return p.ReplicationFactor/2 + 1
}

// EffectiveMinReplicas returns MinReplicas, or the quorum if it is unset.
func (p Policy) EffectiveMinReplicas() int {
	if p.MinReplicas == 0 {
		return p.Quorum()
	}
	return p.MinReplicas
}

// RecordLimit returns RecordMaxBytes, or the default if it is unset.
func (p Policy) RecordLimit() batch.Limit {
	return cmp.Or(batch.Limit(p.RecordMaxBytes), batch.DefaultLimit)
}

// validatePolicy returns all problems with the policy.
func (r *rules) validatePolicy(p Policy) []string {
	var out []string
	fault := func(bad bool, format string, args ...any) {
		if bad {
			out = append(out, fmt.Sprintf(format, args...))
		}
	}
	fault(p.ReplicationFactor < 1 ||
		p.ReplicationFactor > r.maxReplicationFactor, "replication_factor %d: want 1 to %d",
		p.ReplicationFactor, r.maxReplicationFactor)
	fault(p.Acks != AcksQuorum && p.Acks != AcksAll, "acks: want quorum or all")
	if m := p.EffectiveMinReplicas(); len(out) == 0 {
		fault(m < p.Quorum() ||
			m > p.ReplicationFactor, "min_replicas %d: want %d (the quorum) to %d (the replication factor)",
			m, p.Quorum(), p.ReplicationFactor)
	} else {
		fault(p.MinReplicas < 0 || p.MinReplicas > r.maxReplicationFactor, "min_replicas %d: want 1 to %d",
			p.MinReplicas, r.maxReplicationFactor)
	}
	fault(len(p.SpreadBy) > r.maxAttribute ||
		!utf8.ValidString(p.SpreadBy), "spread_by: want at most %d bytes of UTF-8", r.maxAttribute)
	fault(p.SpreadBy == "off" || p.SpreadBy == "inherit",
		"spread_by %q: this attribute name is reserved", p.SpreadBy)
	fault(p.MinDomains < 1 || p.MinDomains > r.maxReplicationFactor, "min_domains %d: want 1 to %d",
		p.MinDomains, r.maxReplicationFactor)
	fault(p.MinDomains > p.ReplicationFactor && p.MinDomains <= r.maxReplicationFactor,
		"min_domains %d: more than the replication factor %d",
		p.MinDomains, p.ReplicationFactor)
	fault(p.MinDomains > 1 && p.SpreadBy == "", "min_domains %d: spread_by names no attribute", p.MinDomains)
	fault(p.Placement != PlacementSoft && p.Placement != PlacementHard, "placement: want soft or hard")
	fault(p.Placement == PlacementHard && p.SpreadBy == "", "placement hard: spread_by names no attribute")
	fault(r.maxRanges > 0 && (p.MaxRanges < 1 || p.MaxRanges > r.maxRanges), "max_ranges %d: want 1 to %d",
		p.MaxRanges, r.maxRanges)
	fault(p.MergeAfter.On && p.MergeAfter.Value < time.Second, "merge_after %v: want 1s or more, or off",
		p.MergeAfter.Value)
	fault(p.GroupMaxIdle.On && p.GroupMaxIdle.Value < time.Second, "group_max_idle %v: want 1s or more, or off",
		p.GroupMaxIdle.Value)
	return slices.Concat(out, r.validateSegmentLimits(p.SegmentMaxBytes, p.SegmentMaxAge), r.validateTiering(p))
}

// ValidateSegmentLimits validates the segment size and age limits at the newest feature level.
func ValidateSegmentLimits(maxBytes uint64, maxAge time.Duration) []string {
	return rulesOf(storage.CurrentLevel).validateSegmentLimits(maxBytes, maxAge)
}

func (r *rules) validateSegmentLimits(maxBytes uint64, maxAge time.Duration) (out []string) {
	if maxBytes < r.minSegmentMaxBytes || maxBytes > r.maxSegmentMaxBytes {
		out = append(out, fmt.Sprintf("segment_max_bytes %d: want %d (64 KiB) to %d (1 TiB)",
			maxBytes, r.minSegmentMaxBytes, r.maxSegmentMaxBytes))
	}
	if maxAge < r.minSegmentMaxAge || maxAge > r.maxSegmentMaxAge {
		out = append(out,
			fmt.Sprintf("segment_max_age %v: want %v to %v", maxAge, r.minSegmentMaxAge, r.maxSegmentMaxAge))
	}
	return out
}

// validateTiering validates the retention and tiering settings. Segments expire whole, so a nonzero
// limit must allow at least one segment.
func (r *rules) validateTiering(p Policy) (out []string) {
	fault := func(bad bool, format string, args ...any) {
		if bad {
			out = append(out, fmt.Sprintf(format, args...))
		}
	}
	age := p.RetentionMaxAge
	bytes := p.RetentionMaxBytes
	localAge := p.LocalRetentionMaxAge
	localBytes := p.LocalRetentionMaxBytes
	fault(age.On && age.Value < 0, "retention_max_age %v: want 0 or more", age.Value)
	fault(age.On && age.Value > 0 && age.Value < p.SegmentMaxAge,
		"retention_max_age %v: shorter than segment_max_age %v, for which a record may stay in the open segment",
		age.Value, p.SegmentMaxAge)
	fault(bytes.On && bytes.Value > 0 && bytes.Value < p.SegmentMaxBytes,
		"retention_max_bytes %d: less than one segment of segment_max_bytes %d: each would expire when it is sealed",
		bytes.Value, p.SegmentMaxBytes)
	fault(p.Compaction && !p.Tiering, "compaction needs tiering: add --tiering on, or --compaction off")
	fault(p.TombstoneRetention.On && p.TombstoneRetention.Value < time.Second,
		"tombstone_retention %v: want 1s or more, or off", p.TombstoneRetention.Value)
	fault(localAge.On && localAge.Value < 0, "local_retention_max_age %v: want 0 or more", localAge.Value)
	fault(age.On && localAge.On && localAge.Value > age.Value,
		"local_retention_max_age %v: longer than retention_max_age %v", localAge.Value, age.Value)
	fault(bytes.On && localBytes.On && localBytes.Value > bytes.Value,
		"local_retention_max_bytes %d: more than retention_max_bytes %d",
		localBytes.Value, bytes.Value)
	fault(p.TieringDelay < 0 || p.TieringDelay > r.maxSegmentMaxAge, "tiering_delay %v: want 0 to %v",
		p.TieringDelay, r.maxSegmentMaxAge)
	fault(len(p.TieringBucket) > r.maxAddress ||
		!utf8.ValidString(p.TieringBucket), "tiering_bucket: want at most %d bytes of UTF-8", r.maxAddress)
	fault(len(p.TieringStorageClass) > r.maxAttribute ||
		!utf8.ValidString(p.TieringStorageClass), "tiering_storage_class: want at most %d bytes of UTF-8",
		r.maxAttribute)
	return out
}

// Goal returns the redundancy that the policy asks of a segment.
func (p Policy) Goal() placement.Goal {
	return placement.Goal{Replicas: p.ReplicationFactor, SpreadBy: p.SpreadBy}
}

// PlacementRules returns what the policy requires to open a segment.
func (p Policy) PlacementRules() placement.Rules {
	return placement.Rules{
		SpreadBy: p.SpreadBy, MinDomains: p.MinDomains, Hard: p.Placement == PlacementHard,
		Min: max(p.Quorum(), p.MinReplicas),
	}
}
