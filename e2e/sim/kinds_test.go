package sim

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
)

// kind is a kind of step.
type kind struct {
	// usage is its name, and the choices for each argument. A repeated choice is more likely.
	usage string
	// weight is how often it is drawn outside the themes that name it.
	weight int
	// do returns why the step does not apply to the cluster as it is, or "".
	do func(*run, step) (skipped string)
	// calls are the RPCs and Kafka calls with which it changes state.
	calls string
}

// always is the weight from which no seed omits a kind.
const always = 12

// The topic busy keeps all records, and is written to during most steps.
var choiceNames = strings.NewReplacer(
	"TOPIC", "t0|t1|t2", "ANY", "t0|t1|t2|busy", "PARTITIONED", "t0|t1|t2|t2|t2|t2", "KEY", "k0|k1|k2|k3",
	"POLICY", "default|table|events", "CONSENT", "confirmed|unconfirmed|declarative", "BROKER", "1|2|3|4|5|6",
	"WRITER", "alice|bob", "WAY", "native|kafka|transact", "DURATION", "2s|8s|8s|35s",
	"LAYOUT", "0|0|0|1|2|3|5",
	"POINT", "0|1|2|3|4|5|6|7|8|9|10|11|12|13|14|15|16|17|18|19|20|21|22|23",
	"TARGET", "empty|used|same-policies|source-bucket|unbound|used-names|unused-names|compacting|expiring",
)

var kinds = []kind{
	{"produce TOPIC KEY 1|4|4|8", 24, (*run).produce, "Produce"},
	{"produce-large TOPIC KEY", 3, (*run).produceLarge, ""},
	{"produce-burst ANY", 1, (*run).produceBurst, "ProduceMany"},
	{"produce-to PARTITIONED KEY 0|1|2|each value|value|tombstone", 4, (*run).produceTo, ""},
	{"produce-if t0|t1|t1|t2|t2 KEY", 6, (*run).produceIf, "ProduceIf"},
	{"kafka-produce PARTITIONED KEY 1|4|4|8", 10, (*run).produceWithKafka, "kafka/Produce kafka/InitProducerID"},
	{"tombstone TOPIC KEY native|native|kafka", 10, (*run).writeTombstone, ""},
	{"erase TOPIC KEY", 4, (*run).erase, "EraseKey"},
	{"erase-at-limit 0|2 sealed|open", 1, (*run).eraseAtLimit, ""},
	{"trim TOPIC native|kafka", 2, (*run).trim, "TrimTopic kafka/DeleteRecords"},
	{"exceed-size-limit 0|2 2|5", 1, (*run).exceedSizeLimit, ""},
	{"trim-older TOPIC time|offset", 2, (*run).trimOlder, ""},
	{"produce-empty TOPIC KEY WAY", 5, (*run).produceEmpty, ""},
	{"produce-maximal WAY", 1, (*run).produceMaximal, ""},
	{"large-records 0|1|2 policy|native|kafka", 1, (*run).storeLargeRecords, ""},
	{"compact t0|t1|t1|t1|t1|t2", 5, (*run).compact, "CompactTopic"},

	{"transact TOPIC TOPIC KEY 1|4|8 value|value|tombstone", 4, (*run).transact, "Transact"},
	{"kafka-transact TOPIC TOPIC KEY commit|commit|commit|abort|abandon|fence|operator classic|kip890", 4,
		(*run).transactWithKafka, "kafka/AddPartitionsToTxn kafka/EndTxn AbortTransaction"},
	{"pipe TOPIC 2|100", 2, (*run).pipe, ""},
	{"kafka-offsets PARTITIONED", 2, (*run).commitInTransactions, "kafka/AddOffsetsToTxn kafka/TxnOffsetCommit"},

	{"flood-lanes TOPIC", 1, (*run).floodLanes, ""},
	{"fill-disks 1|3|6", 1, (*run).fillDisks, ""},

	{"send WRITER TOPIC sdk|http|kafka|transact|conditional replies|lost", 16, (*run).startWrite, ""},
	{"stage WRITER TOPIC", 4, (*run).stage, ""},
	{"end WRITER commit|commit|abort replies|replies|lost", 4, (*run).end, ""},
	{"follow TOPIC consumer|group|kafka|pipeline|feed|keys", 11, (*run).follow, ""},
	{"hold staging|commit|kafka-commit|position|seal|open|upload|pass|split|restore TOPIC POINT DURATION", 10,
		(*run).hold, ""},
	{"lose-quorum TOPIC|root|0|1 DURATION", 3, (*run).loseQuorum, ""},
	{"hang-disks 2s|8s", 0, (*run).hangDisks, ""},
	{"release", 3, (*run).release, ""},
	{"trespass TOPIC produce|transact|read|fence|kafka", 2, (*run).trespass, "PutUser kafka/SASLAuthenticate"},

	{"replay LAYOUT faults|crash|moves|discard", 5, (*run).replay, ""},
	{"sustain-burst 0|1", 3, (*run).sustainBurst, ""},
	{"conditions LAYOUT", 3, (*run).chainConditions, ""},
	{"block-range 0|0|3|5", 3, (*run).blockRange, ""},
	{"count-copies 1|2|3|3|3|5|5 quorum|quorum|all", 3, (*run).countCopies, ""},
	{"depose 0|1 lookup|condition|consumer", 2, (*run).deposePrimary, ""},
	{"overtake WAY|transact", 2, (*run).overtakeWrites, ""},
	{"replace-producer classic|kip890 LAYOUT", 3, (*run).replaceProducer, ""},
	{"replace-member LAYOUT handler|staging|commit|position", 3, (*run).replaceMember, ""},
	{"table LAYOUT hashed|named 10s|10s|off", 4, (*run).maintainTable, ""},
	{"cut-history LAYOUT age|age|time|offset|offset", 4, (*run).cutHistory, ""},
	{"restore-damaged LAYOUT none|old-manifest|old-manifest|corrupt-manifest|no-pages whole|hole", 3,
		(*run).restoreDamaged, ""},
	{"undelete LAYOUT flushed|outage|now once|interrupted|power-loss", 3, (*run).undelete, "UndeleteTopic PurgeTopic"},
	{"mirror planned|planned|lost", 2, (*run).promoteMirror,
		"CreateMirror CopyBatches CopyGroups PromoteMirror RewindMirrorGroups AppendLateBatch"},
	{"block-upload 0|1", 1, (*run).blockUpload, ""},
	{"restore-replica LAYOUT live|deleted", 2, (*run).restoreReplica, ""},
	{"damage-indexes LAYOUT seg|page|keys", 2, (*run).damageIndexes, ""},
	{"damage-batch 1|2|all|all", 2, (*run).damageBatch, ""},

	{"subjects", 2, (*run).editSubjects, ""},
	{"widen", 4, (*run).widen, ""},
	{"validate AVRO|PROTOBUF|JSON WAY", 2, (*run).validate, ""},
	{"evolve NONE|BACKWARD|FORWARD|FULL|BACKWARD_TRANSITIVE|FORWARD_TRANSITIVE|FULL_TRANSITIVE", 1, (*run).evolve, ""},
	{"schema TOPIC register|register|race|delete|purge", 4, (*run).changeSchemas, ""},

	{"check TOPIC", always, (*run).checkStep, ""},
	{"check-rewritten TOPIC", 2, (*run).checkRewritten, ""},
	{"seek TOPIC", 6, (*run).seek, ""},
	{"copy-nulls 0|2|3", 1, (*run).copyNulls, ""},
	{"resume TOPIC 2|all", 5, (*run).resumeCursor, ""},
	{"group TOPIC 2|all", 5, (*run).consumeInGroup, "Poll Commit Leave"},
	{"skip TOPIC", 1, (*run).skipInGroup, ""},
	{"kafka-group PARTITIONED", 5, (*run).consumeInKafkaGroup,
		"kafka/JoinGroup kafka/SyncGroup kafka/Heartbeat kafka/OffsetCommit kafka/LeaveGroup"},
	{"members TOPIC leave|die|healthy", 2, (*run).shareGroup, "Heartbeat"},
	{"kafka-members PARTITIONED leave|die classic|consumer|mixed", 2, (*run).shareKafkaGroup,
		"kafka/ConsumerGroupHeartbeat"},
	{"late-commit PARTITIONED at-once|after-split", 1, (*run).commitLate, ""},
	{"rewind TOPIC reset|delete|kafka|kafka-offsets", 2, (*run).rewindGroups,
		"ResetGroup DeleteGroup kafka/DeleteGroups kafka/OffsetDelete"},

	{"recreate TOPIC native|kafka", 3, (*run).recreate,
		"CreateTopic DeleteTopic kafka/CreateTopics kafka/DeleteTopics"},
	{"protect TOPIC on|on|off", 5, (*run).protect, "UpdateTopic"},
	{"bind TOPIC POLICY CONSENT", 4, (*run).bind, ""},
	{"retention POLICY 15s|1h|off|inherit CONSENT", 4, (*run).updatePolicy, "CreatePolicy UpdatePolicy"},
	{"size-limit POLICY 196608|off|inherit CONSENT", 2, (*run).updatePolicy, ""},
	{"compaction POLICY on|on|off|inherit CONSENT", 4, (*run).updatePolicy, ""},
	{"tombstone-retention POLICY 5s|5s|off CONSENT", 3, (*run).updatePolicy, ""},
	{"move-retention table|events 15s|1h", 1, (*run).moveRetention, ""},
	{"override TOPIC retention.ms=5000|retention.ms=-1|retention.ms=inherit|cleanup.policy=compact|" +
		"delete.retention.ms=5000|delete.retention.ms=inherit|" +
		"cleanup.policy=delete|cleanup.policy=inherit|min.compaction.lag.ms=2000 native|held|kafka|kafka-all", 4,
		(*run).override, "kafka/IncrementalAlterConfigs kafka/AlterConfigs"},
	{"delete-policy table|events force|force|force|plain", 2, (*run).deletePolicy, "DeletePolicy"},
	{"ranges ANY 1|2|4", 4, (*run).setRanges, ""},
	{"split TOPIC 0|1|2|3 stay|merge", 3, (*run).splitRange, "SplitRange MergeRanges"},
	{"surge TOPIC 5s|5s|20s", 1, (*run).surge, ""},
	{"lull TOPIC", 1, (*run).lull, ""},
	{"skew", 1, (*run).skew, ""},
	{"partitions ANY 0|2|3|4 native|kafka", 6, (*run).setPartitions, "kafka/CreatePartitions"},
	{"partitioner TOPIC murmur2|xxhash", 2, (*run).setPartitioner, ""},

	{"roll ANY", 6, (*run).roll, "RollTopic"},
	{"flush", 4, (*run).flush, "FlushTopic FlushMetadata"},
	{"evict POLICY", 3, (*run).evict, ""},
	{"sweep", 2, (*run).sweep, "SweepBuckets"},
	{"policy-bucket table|events own|own|inherit", 2, (*run).setPolicyBucket, ""},
	{"move-bucket", 1, (*run).moveBucket, "SetTieringPaused MoveBucket"},
	{"restore TARGET once|once|unflushed|interrupted|power-loss", 2, (*run).restore,
		"PlanRestore RestorePolicies RestoreTopic"},
	{"restore-as TOPIC once|interrupted|power-loss|power-loss", 1, (*run).restoreCopy, ""},
	{"misdirect", 1, (*run).misdirect, ""},
	{"adopt", 3, (*run).adopt, "AdoptTopic"},
	{"recover BROKER", 1, (*run).recoverAlone, ""},
	{"recover-several BROKER compared|uncompared records|records|split", 1, (*run).recoverSeveral, "ResolveSegment"},
	{"recover-early BROKER", 1, (*run).recoverEarly, ""},
	{"split-shard", 1, (*run).splitShard, "AddVnode"},
	{"cancel-split 0s|0s|20ms|200ms", 1, (*run).cancelSplit, "SplitVnode CancelVnodeSplit"},
	{"raise-level", 0, (*run).raiseLevel, "RaiseLevel"}, // see drawUpgrade
	{"add-broker", 1, (*run).addBroker, ""},
	{"remove-broker BROKER", 1, (*run).removeBroker, "SetBrokerState"},
	{"wait 1s|6s|20s", 5, (*run).wait, ""},
	{"day", 2, (*run).skipDay, ""},

	{"power-loss BROKER|holder|all|all data|raft", always, (*run).losePower, ""},
	{"kill BROKER|holder", 2, (*run).kill, ""},
	{"fail-over TOPIC 1|2 primary|primary|follower|none|isolated|isolated", 4, (*run).failOver, ""},
	{"restart BROKER", 2, (*run).restart, ""},
	{"interrupt-start BROKER old|new data|raft|raft power-loss|cut", 3, (*run).interruptStart, ""},
	{"blank-disk BROKER", 1, (*run).blankDisks, ""},
	{"cut BROKER|holder one-way|link|all", 4, (*run).cut, ""},
	{"reset-connections BROKER|client", 3, (*run).resetConnections, ""},
	{"disk BROKER full|raft-full|failing", 2, (*run).breakDisk, "ClearFailed"},
	{"slow-disk BROKER data|raft 5ms|100ms|1h", 3, (*run).slowDisk, ""},
	{"corrupt-replica BROKER", 1, (*run).corruptReplica, ""},
	{"corrupt-objects TOPIC", 1, (*run).corruptObjects, ""},
	{"lose-objects TOPIC", 1, (*run).loseObjects, ""},
	{"bucket throttled|failing|lost-replies|short-bodies", 3, (*run).breakBucket, ""},
	{"bucket-outage TOPIC 1s|10s", 1, (*run).interruptBuckets, ""},
	{"heal", 4, (*run).heal, ""},
}

// omittedCalls gives the reason for each call that no step makes.
var omittedCalls = map[string]string{
	"Subscribe Follow kafka/Fetch kafka/ListOffsets kafka/FindCoordinator kafka/OffsetFetch " +
		"kafka/DescribeLogDirs kafka/DescribeACLs kafka/ListPartitionReassignments kafka/Unsupported " +
		"kafka/ListTransactions kafka/DescribeTransactions kafka/DescribeProducers kafka/ConsumerGroupDescribe " +
		"kafka/ListGroups kafka/DescribeGroups kafka/DescribeCluster kafka/DescribeConfigs": "they only read",
	"CreateToken RevokeSubject SignOut DeleteUser SetAccess": "the users of a run never change; see e2e/access",
	"kafka/AlterUserSCRAMCredentials kafka/DescribeUserSCRAMCredentials " +
		"kafka/DescribeClientQuotas": "the users of a run never change; see e2e/kafka",
	"ChangeAcls kafka/CreateACLs kafka/DeleteACLs": "the users of a run never change; see scenarios",
	"AddMirrorPartitions ReportMirror":             "they need a source; see scenarios, which run the copier",

	"kafka/Metadata":                  "it changes state only with kafka_auto_create, and then through CreateTopic",
	"kafka/AlterPartitionAssignments": "it only changes how many replicas Metadata lists, through UpdateTopic",
	"Join Reconcile":                  "a member that polls needs neither",
	"GiveUpTransaction":               "it tears a transaction on purpose; see e2e/sim/scenarios",
	"ReclaimBucket":                   "it follows a clone or a rollback of all disks, after which the manual promises nothing",
}

func (k kind) name() string { return strings.Fields(k.usage)[0] }

// listChoices returns the choices for each argument of a usage.
func listChoices(usage string) (all [][]string) {
	for _, argument := range strings.Fields(choiceNames.Replace(usage))[1:] {
		all = append(all, strings.Split(argument, "|"))
	}
	return all
}

func findKind(name string) *kind {
	if i := slices.IndexFunc(kinds, func(k kind) bool { return k.name() == name }); i >= 0 {
		return &kinds[i]
	}
	return nil
}

// listChangingCalls returns the RPCs that can have side effects, and all Kafka calls.
func listChangingCalls(t *testing.T) (calls []string) {
	protoregistry.GlobalFiles.RangeFilesByPackage("malachi.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			for methods, j := f.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				options := methods.Get(j).Options().(*descriptorpb.MethodOptions)
				if options.GetIdempotencyLevel() != descriptorpb.MethodOptions_NO_SIDE_EFFECTS {
					calls = append(calls, string(methods.Get(j).Name()))
				}
			}
		}
		return true
	})
	rules, err := os.ReadFile("../../services/api/gate/rules.go") // no call is served without a rule
	if err != nil {
		t.Fatal(err)
	}
	return append(calls, regexp.MustCompile(`kafka/[A-Z]\w+`).FindAllString(string(rules), -1)...)
}

func TestEveryCallThatChangesStateIsAStep(t *testing.T) {
	var listed []string
	for _, k := range kinds {
		listed = append(listed, strings.Fields(k.calls)...)
	}
	for calls := range omittedCalls {
		listed = append(listed, strings.Fields(calls)...)
	}
	calls := listChangingCalls(t)
	for _, name := range slices.Concat(calls, listed) {
		if !slices.Contains(listed, name) {
			t.Errorf("add a step that calls %s to kinds, or a reason to omittedCalls", name)
		} else if !slices.Contains(calls, name) {
			t.Errorf("%s is listed, but is no such call", name)
		}
	}
}
