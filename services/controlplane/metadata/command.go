package metadata

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// Command is an input of the state machine. Encode serializes it as a log entry.
//
// A command is declared in the file of its subject, followed by its methods and by the method of
// decoder that reverses encodeTo. The only list of all commands is in decodeBody.
type Command interface {
	// routingName returns the name that a shard must own to apply the command. Any other shard
	// returns OutcomeStaleRoute. If isRouted is false, every shard calls apply.
	routingName() (name string, isRouted bool)
	// encodeTo sets the body of a log entry.
	encodeTo(*intrav1.MetadataCommand)
	// apply changes the state. It must be deterministic, and its results at a released level must
	// never change, because old logs are replayed. If the command takes effect, Machine.Apply
	// raises the level of the state to the level of the log entry.
	apply(*state) Result
}

// gatedCommand is a command that can need a feature level above storage.FloorLevel.
type gatedCommand interface {
	// requiredLevel returns the highest feature level that the command or any of its values needs.
	requiredLevel() storage.Level
}

// TierCommand is a tiered storage command.
type TierCommand interface {
	Command
	// Of returns the topic and range that the command targets.
	Of() (topic string, r storage.RangeID)
}

// largeCommand is a command whose log entry can exceed MaxCommandBytes.
type largeCommand interface {
	// maxBytes returns the limit of the entry.
	maxBytes() int
}

// partitionCommand is a command that can use the features of storage.LevelPartitions.
type partitionCommand interface {
	// needsPartitionLevel reports whether the command has partitions, overrides, or a new name that
	// starts with _. Machine.Apply then checks it against the rules of that level.
	needsPartitionLevel() bool
}

// kafkaGroupCommand is a command that can store a Kafka group.
type kafkaGroupCommand interface {
	// hasFreeGroupName reports whether the name of such a group needs storage.LevelKafkaGroupNames.
	// Machine.Apply then checks the command against the rules of that level.
	hasFreeGroupName() bool
}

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
	// Committers has the member of each commit in ChangeGroups. It is not in Raft results.
	Committers []group.MemberID
	// Replaced is the topic that FinishImport may have deleted. It is not in Raft results.
	Replaced storage.TopicUID
}

// State limits. A command that would exceed one is rejected with OutcomeLimit.
const (
	MaxActiveRanges  = 2048
	MaxRanges        = 1 << 16 // per topic, including sealed ranges
	MaxSegments      = 100_000 // per topic, including abandoned segments
	MaxSegmentHeader = 64 << 10
	MaxReplicas      = 16
	MaxGroups        = 100_000 // per vnode
	// MaxCommandBytes limits an encoded command, unless it is a largeCommand.
	MaxCommandBytes = 512 << 10
	maxImportBytes  = 16 << 20
)
