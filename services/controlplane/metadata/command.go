package metadata

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/partition"
	"github.com/malachilog/malachi/tiering/topicconfig"
)

// Command is an input of the state machine. Encode serializes it as a log entry.
type Command interface{ isCommand() }

// Arc is the part of the hash ring from First to Last, inclusive. See HashName.
type Arc struct{ First, Last uint64 }

// Holds reports whether h is in the arc.
func (a Arc) Holds(h uint64) bool { return a.First <= h && h <= a.Last }

// InitVnode is the first command of a vnode and assigns its arcs. It is idempotent, and conflicts
// if the values differ. Until it is applied, all commands and queries return OutcomeStaleRoute.
type InitVnode struct {
	Cluster     storage.ClusterID
	Vnode       uint32
	RingVersion uint64
	Arcs        []Arc
}

// CreateTopic creates a topic with InitialRanges equal slices. A retry with the same nonce and
// settings returns the original result, or OutcomeNotFound if the topic has since been deleted.
// Otherwise a name in use returns OutcomeExists.
type CreateTopic struct {
	Nonce         Nonce
	UID           storage.TopicUID
	Name          string
	InitialRanges int
	Partitions    int // if not 0, the topic has that many partitions instead
	Partitioner   partition.Partitioner
	Choice        partition.Choice
	Floor         int64 // the lowest Kafka offset, unless the floor of the name is higher
	Time          storage.Time
	topicconfig.Settings
	// Mirror makes the topic a mirror, whose partitions start at Bases. A name with a floor is
	// refused, unless ReuseOffsets is set.
	Mirror       partition.Mirror
	Bases        []int64
	ReuseOffsets bool
}

// UpdateTopic applies the fields that are set, if the topic has this UID and ExpectVersion. The UID
// is required because versions restart when a name is reused. A retry with the same nonce returns
// the original version.
type UpdateTopic struct {
	Name          string
	UID           storage.TopicUID
	Nonce         Nonce
	ExpectVersion uint64
	Partitioner   *partition.Partitioner
	// Choice and Time accompany a Partitioner from storage.LevelPartitionerChoice on.
	Choice partition.Choice
	Time   storage.Time
	topicconfig.Update
}

// ApplyTo returns a copy of t with the settings that are set.
func (c *UpdateTopic) ApplyTo(t *Topic) *Topic {
	next := *t
	next.Settings = topicconfig.Apply(t.Settings, c.Update)
	return &next
}

// DeleteTopic frees the name and marks the topic as deleting. A zero UID or ExpectVersion matches
// any.
type DeleteTopic struct {
	Name          string
	UID           storage.TopicUID
	Nonce         Nonce
	ExpectVersion uint64
	Time          storage.Time
}

// ForgetTopic replaces a deleting topic with a tombstone once all its replicas are deleted. From
// level 2 it also compacts old tombstones. It is idempotent.
type ForgetTopic struct {
	Name string
	UID  storage.TopicUID
}

// OpenSegment opens the next segment of a range. It is rejected if a segment is open, Seq is not
// the next one, or Base is not the sealed end. A retry with the same nonce returns the segment,
// even if it has since been sealed.
type OpenSegment struct {
	TopicName         string
	Topic             storage.TopicUID
	Range             storage.RangeID
	Seq               uint32
	Base              storage.Offset
	Nonce             Nonce
	Replicas          []storage.BrokerID
	Quorum            int
	ReplicationFactor int
	PrimaryBoot       storage.Boot
	Header            []byte
	Time              storage.Time
}

// SealSegment permanently records the end of an open segment; an empty segment becomes abandoned.
// Only the seal protocol proposes it. Next atomically opens the following segment. If the segment
// is already sealed, the result carries it, with OutcomeConflict unless the nonce matches.
type SealSegment struct {
	TopicName           string
	Topic               storage.TopicUID
	Segment             storage.SegmentID
	Nonce               Nonce
	End                 storage.End
	DataBytes           uint64
	Digest              storage.Digest
	ProducerTableDigest storage.Digest
	ProducerTableBytes  uint32
	Votes               []storage.BrokerID // stored only in the log
	Time                storage.Time
	Reason              SealReason
	Next                *OpenSegment
	// Gone lists replicas that an operator declared lost (SealOperator only). Each counts as a vote
	// for the base, and a possible loss after the end is recorded.
	Gone []storage.BrokerID
	// Unused is the number of offsets without a record, in a copied range.
	Unused uint64
	// Controls is the number of control batches, or 0 if it is unknown. It requires
	// storage.LevelControlCounts.
	Controls uint8
}

// ReplicaChange is a step in the lifecycle of a sealed segment's replica.
type ReplicaChange uint8

// Replica changes. Incoming records the target before any data is sent. Confirm turns a verified
// target into a replica. Drop removes either, after which its files may be deleted.
const (
	ReplicaIncoming ReplicaChange = 1
	ReplicaConfirm  ReplicaChange = 2
	ReplicaDrop     ReplicaChange = 3
)

// UpdateReplicas applies one ReplicaChange to a sealed segment whose replica version is
// ExpectVersion. A replica is dropped only if Wanted replicas remain (fewer after eviction). With
// Gone, set for a decommissioned or removed broker, one is enough. An immediate retry succeeds.
type UpdateReplicas struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Change        ReplicaChange
	Broker        storage.BrokerID
	Boot          storage.Boot // for Confirm; stored only in the log
	Gone          bool
	Wanted        int // for Drop: the policy's current replication factor, or 0 for the segment's own
}

// ResolveSegment records an operator's decision that a sealed segment has lost Places and
// everything from LostFrom, with the length and digest of the remainder. A loss can only grow.
// LostFrom is past the end if only Places are lost.
type ResolveSegment struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Nonce         Nonce
	LostFrom      storage.Offset
	DataBytes     uint64
	Digest        storage.Digest
	Time          storage.Time
	Places        []LostPlace // including those already recorded
}

// RaiseAttempt reserves object name Expect+1 for a sealed segment, if Expect is the latest attempt.
// Each name belongs to one upload, so after an unknown outcome the caller must re-read and raise
// again.
type RaiseAttempt struct {
	TopicName string
	Topic     storage.TopicUID
	Segment   storage.SegmentID
	Expect    uint32
	// Renew allows replacing an object whose corruption affects no record. The old object stays
	// valid until the new one is marked.
	Renew bool
}

// MarkTiered records a sealed segment's object, if Attempt is current and the uploaded data matches
// the metadata. It always rejects an obsolete name. It is idempotent.
type MarkTiered struct {
	TopicName   string
	Topic       storage.TopicUID
	Segment     storage.SegmentID
	Attempt     uint32
	DataBytes   uint64
	Digest      storage.Digest
	ObjectBytes uint64 // footer included
	Bucket      string
	Time        storage.Time
}

// ForgetObject removes a corrupt object from the metadata. It requires a local replica.
type ForgetObject struct {
	TopicName string
	Topic     storage.TopicUID
	Segment   storage.SegmentID
	Attempt   uint32
}

// DropLocal lowers the target number of local replicas of a tiered segment whose replica version is
// ExpectVersion.
type DropLocal struct {
	TopicName     string
	Topic         storage.TopicUID
	Segment       storage.SegmentID
	ExpectVersion uint64
	Wanted        int
}

// AdvanceStart moves a range's start offset to the end of a sealed segment. It never moves it back.
type AdvanceStart struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	Start     storage.Offset
	Time      storage.Time
}

// CorrectTimes adjusts the timestamps of sealed segments after a clock jump. After a backward jump,
// times later than Beyond become Now. After a forward jump, By is added to times up to Until, once
// per Until. ExpectVersion keeps a delayed duplicate from affecting newer segments.
type CorrectTimes struct {
	TopicName     string
	Topic         storage.TopicUID
	Beyond, Now   storage.Time
	ExpectVersion uint64
	Until         storage.Time
	By            storage.Time
}

// ForgetSegments removes the segments below BeforeSeq, which must all precede the range's start
// offset. It is idempotent.
type ForgetSegments struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	BeforeSeq uint32
}

// TierCommand is a tiered storage command.
type TierCommand interface {
	Command
	// Of returns the topic and range that the command targets.
	Of() (topic string, r storage.RangeID)
}

// Of implements TierCommand.
func (c *RaiseAttempt) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

// Of implements TierCommand.
func (c *MarkTiered) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

// Of implements TierCommand.
func (c *ForgetObject) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

// Of implements TierCommand.
func (c *DropLocal) Of() (string, storage.RangeID) { return c.TopicName, c.Segment.Range }

// Of implements TierCommand.
func (c *AdvanceStart) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

// Of implements TierCommand.
func (c *ForgetSegments) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

// Of implements TierCommand.
func (c *CorrectTimes) Of() (string, storage.RangeID) {
	return c.TopicName, storage.RangeID{Topic: c.Topic}
}

func (*CorrectTimes) isCommand()   {}
func (*RaiseAttempt) isCommand()   {}
func (*MarkTiered) isCommand()     {}
func (*ForgetObject) isCommand()   {}
func (*DropLocal) isCommand()      {}
func (*AdvanceStart) isCommand()   {}
func (*ForgetSegments) isCommand() {}
func (*InitVnode) isCommand()      {}
func (*CreateTopic) isCommand()    {}
func (*UpdateTopic) isCommand()    {}
func (*DeleteTopic) isCommand()    {}
func (*ForgetTopic) isCommand()    {}
func (*OpenSegment) isCommand()    {}
func (*SealSegment) isCommand()    {}
func (*UpdateReplicas) isCommand() {}
func (*ResolveSegment) isCommand() {}

// Outcome is the status of an applied command.
type Outcome uint8

// Outcomes. The values appear in Raft results and must not change.
const (
	OutcomeOK            Outcome = 1
	OutcomeNotFound      Outcome = 2
	OutcomeExists        Outcome = 3
	OutcomeConflict      Outcome = 4
	OutcomeInvalid       Outcome = 5
	OutcomeStaleRoute    Outcome = 6 // the name is outside this vnode's arcs
	OutcomeTopicMismatch Outcome = 7 // the range or segment belongs to a different topic
	OutcomeLimit         Outcome = 8
	OutcomeProtected     Outcome = 9
	OutcomeNoGroup       Outcome = 10
	OutcomeNoMember      Outcome = 11
	OutcomeNotOwner      Outcome = 12
	OutcomeHasMembers    Outcome = 13
	OutcomeNoLane        Outcome = 14
	OutcomeStagingLost   Outcome = 15
)

// Result is the deterministic response to a command.
type Result struct {
	Outcome     Outcome
	Already     bool // a duplicate of the command was applied earlier
	UID         storage.TopicUID
	MetaVersion uint64
	Segment     *Segment // for open and seal; also set on OutcomeConflict if the segment exists
	Next        *Segment // for a seal with Next
	Detail      string   // the reason for a rejection
	RingVersion uint64
	Groups      []GroupResult // ChangeGroups: one for each change
	Expired     []GroupID     // ExpireGroups: the deleted groups; not in Raft results
	Unwatched   bool          // only transactions or schemas have changed; not in Raft results
}

// State limits. A command that would exceed one is rejected with OutcomeLimit.
const (
	MaxActiveRanges  = 2048
	MaxRanges        = 1 << 16 // per topic, including sealed ranges
	MaxSegments      = 100_000 // per topic, including abandoned segments
	MaxSegmentHeader = 64 << 10
	MaxReplicas      = 16
	MaxGroups        = 100_000 // per vnode
	// MaxCommandBytes limits an encoded command, except ImportTopic, which carries all ranges of a
	// topic, and PutKafkaGroup.
	MaxCommandBytes = 512 << 10
	maxImportBytes  = 16 << 20
)
