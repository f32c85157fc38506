package diagnosis

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
)

type (
	report = intrav1.ExamineResponse
	fault  func(*Evidence)
)

// assess applies faults to a healthy cluster of the brokers a, b and c, with two metadata shards.
func assess(faults ...fault) *v1.ClusterHealth {
	ids := []string{"a", "b", "c"}
	e := Evidence{
		Status:      &v1.GetClusterStatusResponse{Vnodes: 2},
		Blocked:     &v1.ListBlockedRangesResponse{},
		Reports:     map[string]*report{},
		MinReplicas: 2,
	}
	for i, id := range ids {
		e.Status.Brokers = append(e.Status.Brokers, &v1.Broker{
			Id: id, Alive: true, State: "serving", AdministrativeState: "active",
			DiskFreeBytes: 50, DiskTotalBytes: 100, Addresses: map[string]string{"api": "host-" + id + ":4040"},
		})
		e.Status.Groups = append(e.Status.Groups, &v1.MetadataGroup{Vnode: int32(i - 1), Leader: "a", Voters: ids})
		e.Reports[id] = &report{}
	}
	for _, f := range faults {
		f(&e)
	}
	return Assess(e)
}

func inState(state string, brokers ...int) fault {
	return func(e *Evidence) {
		for _, i := range brokers {
			e.Status.Brokers[i].State = state
		}
	}
}

func reports(r *report) fault { return func(e *Evidence) { proto.Merge(e.Reports["a"], r) } }

func lasting(minutes int, m *minute) fault {
	return reports(&report{Minutes: slices.Repeat([]*minute{m}, minutes)})
}

func lags(seconds int64, expired uint64) fault {
	g := &intrav1.LaggingGroup{Topic: "t", Group: "g", LagSeconds: seconds, ExpiredRecords: expired}
	return reports(&report{Groups: []*intrav1.LaggingGroup{g}})
}

func offline(e *Evidence)    { e.Status.Brokers[2].Alive = false }
func draining(e *Evidence)   { e.Status.Brokers[2].AdministrativeState = "draining" }
func nearlyFull(e *Evidence) { e.Status.Brokers[0].DiskFreeBytes = 2 }
func short(e *Evidence)      { e.Status.Copies = &v1.Copies{ShortOpen: 2} }
func blocked(e *Evidence)    { e.Blocked.Ranges = []*v1.BlockedRange{{Topic: "t"}} }
func silent(e *Evidence)     { e.Blocked.UnansweredVnodes = []int32{0} }
func noRoot(e *Evidence)     { e.Status.Groups[0].Leader = "" }
func noLeader(e *Evidence)   { e.Status.Groups[1].Leader = "" }
func paused(e *Evidence)     { e.TieringPaused = true }
func oldBroker(e *Evidence)  { delete(e.Reports, "b") }

func held(e *Evidence) { e.Holds = &v1.Reductions{Count: 2, Topics: []*v1.Reduction{{Topic: "t"}}} }

// drainOfAge adds a drain of this age, and one that has just started.
func drainOfAge(seconds storage.Time) fault {
	return func(e *Evidence) {
		e.Now = seconds * 1e9
		e.Drains = []Drain{{Topic: "new", Started: e.Now, Deadline: e.Now + 1}, {Topic: "t", Deadline: 3600e9}}
	}
}

// committed adds a commit of this age, a later one, and an old open transaction.
func committed(id string, seconds storage.Time) fault {
	record := func(id string, state transaction.State, u transaction.Unfinished) transaction.Record {
		return transaction.Record{ID: id, Stamp: 1, State: state, Unfinished: u}
	}
	return func(e *Evidence) {
		e.Now = 1000e9
		e.Transactions = transaction.NewTable(transaction.Commit{}, []transaction.Record{
			record("!open", transaction.Open, transaction.Unfinished{}),
			record("!later", transaction.Committing, transaction.Unfinished{Decided: e.Now - seconds*1e9/2}),
			record(id, transaction.Committing, transaction.Unfinished{Decided: e.Now - seconds*1e9, Cause: "blocked"}),
		})
	}
}

func improvable(e *Evidence) {
	e.Status.Redundancy = &v1.Redundancy{Improvable: &v1.RedundancyCounts{Ranges: 1}}
}

var (
	clock    = reports(&report{ClockFault: "skew"})
	notReady = reports(&report{NotReady: "verifying"})
	backlog  = reports(&report{OldestWaitingSeconds: 3 * 86400})
	bucket   = reports(&report{BucketFaults: map[string]string{"s3://b": "denied"}})
	growing  = reports(&report{BacklogGrowth: 1 << 20, BacklogRoomBytes: 7200 << 20})
	copying  = reports(&report{RepairSpeed: 1 << 20, RepairLeftBytes: 600 << 20})
	failing  = &minute{Batches: 100, FailedBatches: 2}
)

var (
	panicked  = reports(&report{PanickedJobs: []*intrav1.PanickedJob{{Name: "upload", Topic: "t", Panics: 1}}})
	exhausted = reports(&report{ExhaustedBudgets: []*intrav1.ExhaustedBudget{{Name: "responses", Topic: "t"}}})
	crowded   = reports(&report{RefusedConnections: &intrav1.RefusedConnections{Limit: 512}})
)

// cases give the state and the alerts of all causes ("-" for none), and a part of the text.
var cases = []struct {
	want, text string
	faults     []fault
}{
	{"HEALTHY", "Writes work.", nil},
	{"STATE_UNSPECIFIED", "1 broker could not be fully checked", []fault{oldBroker}},
	{"STATE_UNSPECIFIED", "lag is not measured", []fault{reports(&report{LagUnknown: true})}},
	{"HEALTHY", "", []fault{lags(3600, 0), reports(&report{OldestWaitingSeconds: 14400})}},
	{"HEALTHY", "", []fault{lasting(3, failing)}},
	{"HEALTHY", "", []fault{lasting(5, &minute{DeniedRequests: 1})}},

	{"DEGRADED UploadBacklogGrows", "can fill the disk of broker host-a in 2h", []fault{growing}},
	{"DEGRADED BucketFails", "is failing. The upload backlog grows by 1", []fault{growing, bucket}},
	{"DEGRADED CopiesMissing", "left to copy, which takes about 10m", []fault{short, copying}},
	{"DEGRADED JobPanics", "job upload has panicked for topic t", []fault{panicked, panicked}},
	{"DEGRADED MemoryBudgetExhausted", "budget for responses", []fault{exhausted}},
	{"DEGRADED ConnectionsRefused", "refused new connections", []fault{crowded}},

	// Problems that follow from others are omitted.
	{"DEGRADED BrokerDown", "Writes work. 2 segments are under-replicated.", []fault{offline, short, improvable}},
	{"DEGRADED -", "Broker host-c is draining", []fault{draining, short}},
	{
		"DOWN BrokerDown BrokerDown", "Writes fail: no metadata shard",
		[]fault{offline, inState("", 1), clock, notReady, short, blocked, silent, backlog, lasting(4, failing)},
	},
	{"DOWN DiskFull DiskFull DiskFull", "Writes fail", []fault{inState("disk_full", 0, 1, 2), nearlyFull, blocked}},
	{"DEGRADED DiskFull DiskFull", "default policy fail", []fault{inState("disk_full", 0, 1), notReady, blocked}},
	{"DEGRADED NoLeader", "1 of 2 metadata shards", []fault{noLeader, silent, notReady}},
	{"DEGRADED RangesBlocked", "some keys", []fault{blocked, lasting(4, failing)}},
	{"DEGRADED CopiesMissing", "2 segments", []fault{short, improvable}},
	{"DEGRADED BucketFails", "3d behind", []fault{bucket, backlog}},
	{"DEGRADED -", "paused", []fault{paused, backlog}},
	{"DEGRADED GroupRecordsExpired", "7 uncommitted records", []fault{lags(7200, 7)}},

	// Independent problems are all shown.
	{"DEGRADED BrokerDown ClockWrong", "", []fault{offline, clock}},
	{"DEGRADED DiskFillsSoon BucketBehind GroupBehind", "2h behind", []fault{nearlyFull, backlog, lags(7200, 0)}},

	{"DEGRADED DeletionHeld", "2 topics, starting with t", []fault{held}},
	{"HEALTHY", "", []fault{drainOfAge(120)}},
	{"DEGRADED DrainStuck", "1 deleted topic, starting with t,", []fault{drainOfAge(121)}},
	{"DEGRADED BucketFails DrainStuck", "discarded at 1970-01-01T01:00:00Z", []fault{bucket, drainOfAge(121)}},
	{"HEALTHY", "", []fault{committed("sink", 60)}},
	{"DEGRADED TransactionStuck", "1 committed transaction,", []fault{committed("sink", 61)}},
	{"DEGRADED TransactionStuck", `2 committed transactions, starting with "sink"`, []fault{committed("sink", 180)}},
	{"DEGRADED StorageFailed", "Writes work.", []fault{inState("storage_failed", 0)}},
	{"DEGRADED BrokerNotReady", "", []fault{notReady}},
	{"DEGRADED NoLeader", "Writes work. Brokers, policies", []fault{noRoot}},
	{"DEGRADED NoLeader", "Writes could not be checked", []fault{silent}},
	{"DEGRADED WritesFail", "Some writes fail", []fault{lasting(4, failing)}},
	{"DEGRADED WritesFail", "", []fault{lasting(1, &minute{Batches: 10, FailedBatches: 10})}},
	{"DEGRADED WritesFail", "", []fault{reports(&report{Minutes: slices.Repeat([]*minute{{}, failing}, 3)})}},
	{"HEALTHY", "", []fault{lasting(4, &minute{}), lasting(4, failing)}},
	{"DEGRADED BrokerDown BrokerDown", "could not be checked", []fault{inState("", 1, 2)}},
	{"DEGRADED QuorumSlow", "", []fault{lasting(4, &minute{Commits: 100, SlowCommits: 2})}},
	{"DEGRADED RedundancyLow", "", []fault{improvable}},
	{"DEGRADED DiskFillsSoon", "in 1h", []fault{reports(&report{DiskLeftSeconds: proto.Int64(3601)})}},
	{"DEGRADED CertificateEnds", "in 1d", []fault{reports(&report{CertificateLeftSeconds: proto.Int64(86400)})}},
	{"DEGRADED CertificateEnds", "expired", []fault{reports(&report{CertificateLeftSeconds: proto.Int64(-1)})}},
	{"DEGRADED BackupIncomplete", "2 metadata objects", []fault{reports(&report{FailingBackups: 2})}},
	{"DEGRADED AdoptionFails", "failing in 2 topics, starting with orders", []fault{
		reports(&report{FailingAdoptions: 2, FailingAdoptionTopic: "orders"}),
	}},
	{"DEGRADED ObjectsMissing", "1 object", []fault{reports(&report{MissingObjects: 1})}},
	{"DEGRADED CompactionFails", "2 topics", []fault{reports(&report{
		Compaction: &intrav1.CompactionBacklog{FailingTopics: 2, FailingTopic: "t"},
	})}},
	{"DEGRADED ErasureIncomplete", "after 1d", []fault{reports(&report{
		Compaction: &intrav1.CompactionBacklog{ErasureSeconds: 86401, ErasureTopic: "t"},
	})}},
	{"DEGRADED IngestRejectsRecords", "2 records", []fault{lasting(2, &minute{RejectedRecords: 1})}},
	{"DEGRADED IngestRefusesRequests", "1 request", []fault{lasting(1, &minute{RefusedRequests: 1})}},
	{"DEGRADED IngestRefusesRequests", "6 requests", []fault{lasting(6, &minute{DeniedRequests: 1})}},
}

func TestHealthNamesOnlyRootCauses(t *testing.T) {
	for i, c := range cases {
		h := assess(c.faults...)
		got, text := h.GetState().String(), h.GetSummary()
		for _, cause := range h.GetCauses() {
			name, ok := strings.CutPrefix(cause.GetAlert(), "Malachi")
			if !ok {
				name += "-"
			}
			got += " " + name
			text += " " + cause.GetText()
		}
		if got != c.want || !strings.Contains(text, c.text) {
			t.Errorf("case %d: got %s: %s\nwant %s: %s", i, got, text, c.want, c.text)
		}
	}
}

func TestStuckCommitHasItsCauseAndASafeCommand(t *testing.T) {
	for id, argument := range map[string]string{
		"sink": "'sink'", "it's $HOME": `'it'\''s $HOME'`, "-x": "-- '-x'", "a\x1b[2J": "ID",
	} {
		want := "Cause: blocked. Run `malachi transaction describe " + argument + "`."
		if got := assess(committed(id, 61)).GetCauses()[0].GetDetail(); got != want {
			t.Errorf("got %s\nwant %s", got, want)
		}
	}
}

func TestBlockedStagingIsReportedWithoutALink(t *testing.T) {
	c := assess(func(e *Evidence) {
		e.Blocked.Ranges = []*v1.BlockedRange{{Topic: transaction.StagingTopic}}
	}).GetCauses()[0]
	if c.GetAlert() != "MalachiRangesBlocked" || c.GetTopic() != "" {
		t.Errorf("got %v, want the alert MalachiRangesBlocked without a topic", c)
	}
}

func TestOnlyTheWorstGroupsAreNamed(t *testing.T) {
	r := &report{}
	for i := range int64(20) {
		r.Groups = append(r.Groups, &intrav1.LaggingGroup{Topic: "t", Group: fmt.Sprint(i), LagSeconds: 4000 + i})
	}
	causes := assess(reports(r), reports(r)).GetCauses()
	if len(causes) != maxGroups+1 || causes[0].Group != "19" || !strings.Contains(causes[maxGroups].Text, "20") {
		t.Errorf("got %v, want %d groups from 19 on, and a cause that counts all 20", causes, maxGroups)
	}
}

func TestEveryAlertIsAssessedOrLeftOut(t *testing.T) {
	leftOut := map[string]string{
		"MalachiBackupOld":           "a policy can ask for it, and its other causes have their own checks",
		"MalachiCompactionBehind":    "only Prometheus can tell it from the first pass over an old topic",
		"MalachiErasureFailed":       "no broker knows whether the key was erased again, so the cause would not end",
		"MalachiClusterDown":         "it is the state DOWN, which has other causes",
		"MalachiBrokerMissing":       "only Prometheus can tell it from MalachiBrokerDown",
		"MalachiStagingLarge":        "it is harmless unless a disk fills, which has its own checks",
		"MalachiAccessNotEnforced":   "an open cluster works as configured, and the status shows the mode",
		"MalachiMirrorBehind":        "it concerns a copier or its source, and `mirror status` shows it",
		"MalachiTableBehind":         "only malachi-iceberg sees its tables",
		"MalachiTableErasurePending": "only malachi-iceberg sees its tables",
		"MalachiTopicsNotCopied":     "only a copier sees the source, and `mirror status --from` shows it",
		"MalachiMirrorStopped":       "it concerns a copier or its source, and `mirror status` shows it",
	}
	thresholds := map[string]string{
		"MalachiErasureIncomplete": fmt.Sprintf("> %d\n", maxErasureSeconds),
		"MalachiTransactionStuck":  fmt.Sprintf("> %d\n", maxCommitSeconds),
		"MalachiDrainStuck":        fmt.Sprintf("> %d\n", maxDrainSeconds),
		"MalachiDiskFillsSoon":     fmt.Sprintf("< %d\n", minDiskSeconds),
		"MalachiBucketBehind":      fmt.Sprintf("> %d\n", maxUploadSeconds),
		"MalachiGroupBehind":       fmt.Sprintf("> %d\n", maxLagSeconds),
		"MalachiCertificateEnds":   fmt.Sprintf("< %d * 86400\n", minCertificateDays),
		"MalachiWritesFail":        fmt.Sprintf("> %v\n", maxBadShare),
		"MalachiQuorumSlow":        fmt.Sprintf("quantile(%v,", 1-maxBadShare),
	}
	assessed := map[string]bool{}
	for _, c := range cases {
		for _, cause := range assess(c.faults...).GetCauses() {
			assessed[cause.GetAlert()] = true
		}
	}
	delete(assessed, "")
	rules, err := os.ReadFile("../../../deploy/prometheus/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, rule := range strings.Split(string(rules), "- alert: ")[1:] {
		name, _, _ := strings.Cut(rule, "\n")
		if assessed[name] == (leftOut[name] != "") {
			t.Errorf("%s must be either assessed in a test case or left out with a reason", name)
		}
		if !strings.Contains(rule, thresholds[name]) {
			t.Errorf("the rule of %s lacks the threshold %q", name, thresholds[name])
		}
		delete(assessed, name)
		delete(leftOut, name)
	}
	if len(assessed)+len(leftOut) > 0 {
		t.Errorf("alerts without a rule: %v, %v", assessed, leftOut)
	}
}

func TestRiskySettingsArePointedOutInAHealthyCluster(t *testing.T) {
	got := assess(func(e *Evidence) { e.DefaultReplicas, e.Uncompacted = 1, []string{"b", "a"} })
	if got.State != v1.ClusterHealth_HEALTHY || !strings.Contains(got.Summary, "--replication-factor 3") ||
		!strings.Contains(got.Summary, "nothing is compacted in 2 topics, starting with a") {
		t.Errorf("got %v, want HEALTHY, with advice on replication and compaction", got)
	}
}

func TestEveryIncompleteSegmentGetsItsCommand(t *testing.T) {
	got := assess(func(e *Evidence) { e.Incomplete = []Segment{{"a", "1"}, {"a", "2"}} }).GetCauses()
	if len(got) != 2 || !strings.Contains(got[1].GetDetail(), "malachi segment resolve a 2") {
		t.Errorf("got %v, want two causes, the second with the command for segment 2", got)
	}
}
