// Package diagnosis assesses the health of a cluster for the console and the CLI. It applies the
// thresholds of deploy/prometheus/alerts.yaml, and omits problems that follow from others. The
// package is pure.
package diagnosis

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/storage"
)

// Evidence is what one broker knows about the cluster.
type Evidence struct {
	// Status lists all brokers and Raft groups.
	Status  *v1.GetClusterStatusResponse
	Blocked *v1.ListBlockedRangesResponse
	// Reports holds the observations of the brokers that returned them, by broker ID.
	Reports map[string]*intrav1.ExamineResponse
	// MinReplicas is the number of brokers that the default policy needs to open a segment.
	MinReplicas   int
	TieringPaused bool
	// DefaultReplicas is the replication factor of the default policy.
	DefaultReplicas int
	// Uncompacted lists the topics that only compaction limits, and that have no bucket for it.
	Uncompacted []string
	// Holds lists the topics whose deletion is held, starting with the hold that ends first.
	Holds *v1.Reductions
	// Drains lists the deleted topics that are draining.
	Drains []Drain
	// Adopting and Unadopted list the restored topics that still read their source's objects. The
	// cluster is copying those of the former.
	Adopting, Unadopted []string
	// UnsealedUsers says why the users cannot be backed up, or is empty.
	UnsealedUsers string
	// Misplaced lists the topics whose writers place keys differently.
	Misplaced []TopicWarning
	// Incomplete lists the sealed segments without a complete replica.
	Incomplete []Segment
	// Shortage has the writes that are refused before a disk is full.
	Shortage space.Shortage
	// Transactions is the table of transactional IDs at the time Now. It may be nil.
	Transactions *transaction.Table
	Now          storage.Time
}

// Segment names a segment as `malachi segment resolve` takes it.
type Segment struct{ Topic, ID string }

// assessment holds the facts that several checks share, and the causes found so far.
type assessment struct {
	Evidence
	live       map[string]bool // the brokers that respond
	writable   int             // brokers whose storage accepts records
	leaderless int             // metadata shards without a leader or a quorum
	rootLost   bool            // the same for the root group
	quorumLost bool            // a Raft group has too few live voters
	causes     []*v1.HealthCause
}

// Assess returns the health that the evidence shows. The result can name any topic or consumer
// group, so it is only for callers with the cluster role "view".
func Assess(e Evidence) *v1.ClusterHealth {
	a := &assessment{Evidence: e, live: map[string]bool{}}
	a.countQuorums()
	a.checkBrokers()
	brokersExplain := len(a.causes) > 0
	a.checkShortage()
	a.checkWrites()
	if !brokersExplain {
		a.checkReplication()
	}
	a.checkIncomplete()
	a.checkCommits()
	a.checkJobs()
	a.checkShortages()
	a.checkHosts()
	a.checkTiering()
	a.checkDrains()
	a.checkAdoptions()
	a.checkCompaction()
	a.checkHolds()
	a.checkGroups()
	a.checkIngestion()

	writes, summary := a.describeWrites()
	out := &v1.ClusterHealth{State: v1.ClusterHealth_HEALTHY, Writes: writes, Summary: summary, Causes: a.causes}
	if short := a.describeUnderReplication(); short != "" && brokersExplain && a.leaderless == 0 {
		out.Summary += " " + short
	}
	a.describeClients(out)
	a.addWarnings(out)
	out.Summary += a.describeRepairs() + a.describeSettings() + a.describeLevel() + a.describeUnchecked()
	switch {
	case writes == v1.ClusterHealth_FAILING:
		out.State = v1.ClusterHealth_DOWN
	case writes != v1.ClusterHealth_WORKING || len(a.causes) > 0:
		out.State = v1.ClusterHealth_DEGRADED
	case a.describeUnchecked() != "":
		out.State = v1.ClusterHealth_STATE_UNSPECIFIED
	}
	return out
}

func (a *assessment) countQuorums() {
	for _, b := range a.Status.GetBrokers() {
		if b.GetAlive() && b.GetState() != "" {
			a.live[b.GetId()] = true
			if b.GetState() == "serving" || b.GetState() == "degraded" {
				a.writable++
			}
		}
	}
	for _, g := range a.Status.GetGroups() {
		// The cached leader outlives the quorum, so the voters are counted too.
		live := slices.DeleteFunc(slices.Clone(g.GetVoters()), func(id string) bool { return !a.live[id] })
		lost := len(g.GetVoters()) > 0 && 2*len(live) <= len(g.GetVoters()) && !a.arePeersOnlySlow()
		a.quorumLost = a.quorumLost || lost
		switch {
		case !lost && g.GetLeader() != "":
		case g.GetVnode() < 0:
			a.rootLost = true
		default:
			a.leaderless++
		}
	}
}

// arePeersOnlySlow reports whether most brokers did not respond in time, although all are online
// and every metadata shard has answered.
func (a *assessment) arePeersOnlySlow() bool {
	return 2*len(a.live) <= len(a.Status.GetBrokers()) && len(a.Blocked.GetUnansweredVnodes()) == 0 &&
		!slices.ContainsFunc(a.Status.GetBrokers(), func(b *v1.Broker) bool { return !b.GetAlive() })
}

func (a *assessment) describeWrites() (writes v1.ClusterHealth_Writes, text string) {
	shards := int(a.Status.GetVnodes())
	writes = v1.ClusterHealth_IMPAIRED
	switch {
	case a.leaderless > 0 && a.leaderless >= shards:
		return v1.ClusterHealth_FAILING, "Writes fail: no metadata shard has a leader that this broker can reach."
	case a.arePeersOnlySlow():
		writes, text = v1.ClusterHealth_WRITES_UNSPECIFIED, "Writes could not be checked."
	case a.writable == 0:
		return v1.ClusterHealth_FAILING, "Writes fail: no broker can store records."
	case a.leaderless > 0:
		text = fmt.Sprintf("Writes to some topics fail: there is no leader for %d of %d metadata shards.",
			a.leaderless, shards)
	case a.writable < a.MinReplicas:
		text = fmt.Sprintf("Writes under the default policy fail: it needs %d brokers, and only %d can store records.",
			a.MinReplicas, a.writable)
	case len(a.Blocked.GetRanges()) > 0:
		text = "Writes to some keys wait or fail."
	case len(a.Shortage.Filling) > 0:
		text = "Writes to the topics that fill the disks are refused."
	case a.areBatchesFailing():
		text = "Some writes fail."
	case len(a.Blocked.GetUnansweredVnodes()) > 0:
		writes, text = v1.ClusterHealth_WRITES_UNSPECIFIED, "Writes could not be checked for some topics."
	default:
		writes, text = v1.ClusterHealth_WORKING, "Writes work."
	}
	if a.rootLost {
		text += " Brokers, policies and users cannot be changed."
	}
	return writes, text
}

func (a *assessment) describeUnderReplication() string {
	switch n := a.Status.GetCopies().GetShortSegments() + a.Status.GetCopies().GetShortOpen(); n {
	case 0:
		return ""
	case 1:
		return "1 segment is under-replicated."
	default:
		return fmt.Sprintf("%d segments are under-replicated.", n)
	}
}

// describeRepairs estimates when the replicas will have been copied, if any are being copied.
func (a *assessment) describeRepairs() string {
	var speed, left uint64
	for _, r := range a.Reports {
		speed += r.GetRepairSpeed()
		left = max(left, r.GetRepairLeftBytes())
	}
	if speed == 0 || left == 0 || left/speed > maxForecastSeconds {
		return ""
	}
	return fmt.Sprintf(" Repairs have %s left to copy, which takes about %s at %s/s.",
		values.RoughSize(left), formatSeconds(int64(max(left/speed, 1))), values.RoughSize(speed))
}

// describeSettings points out risky settings. They can be intended, so they are no causes.
func (a *assessment) describeSettings() (text string) {
	if a.DefaultReplicas == 1 && len(a.Status.GetBrokers()) >= 3 {
		text += " The default policy keeps only one replica: run " +
			"`malachi policy update default --replication-factor 3`."
	}
	if n := len(a.Uncompacted); n > 0 {
		text += fmt.Sprintf(" Without a bucket, nothing is compacted in %s, starting with %s.",
			count(n, "topic"), slices.Min(a.Uncompacted))
	}
	if n := len(a.Adopting); n > 0 {
		text += fmt.Sprintf(" The adoption of %s is unfinished, so keep the source of the restore.", count(n, "topic"))
	}
	if n := len(a.Unadopted); n > 0 {
		text += fmt.Sprintf(" The source of a restore can still delete the records of %s, starting with %s: run "+
			"`malachi restore adopt`.", count(n, "topic"), slices.Min(a.Unadopted))
	}
	return text
}

// describeUnchecked says which evidence is missing. That alone is no problem: it happens in every
// rolling restart.
func (a *assessment) describeUnchecked() (text string) {
	unanswered, lagUnknown := 0, false
	for id := range a.live {
		if a.Reports[id] == nil {
			unanswered++
		}
		lagUnknown = lagUnknown || a.Reports[id].GetLagUnknown()
	}
	if unanswered > 0 {
		text += fmt.Sprintf(" %s could not be fully checked.", count(unanswered, "broker"))
	}
	if lagUnknown {
		text += " Consumer lag is not measured yet."
	}
	return text
}

func (a *assessment) add(alert, format string, args ...any) *v1.HealthCause {
	c := &v1.HealthCause{Alert: alert, Text: fmt.Sprintf(format, args...)}
	a.causes = append(a.causes, c)
	return c
}

func (a *assessment) addBroker(b *v1.Broker, alert, predicate, detail string) {
	c := a.add(alert, "Broker %s %s.", a.nameBroker(b), predicate)
	c.Broker = b.GetId()
	c.Detail = detail
}

func (a *assessment) nameBroker(b *v1.Broker) string {
	var all []string
	for _, other := range a.Status.GetBrokers() {
		all = append(all, other.GetAddresses()["api"])
	}
	return NameBroker(b.GetId(), b.GetAddresses()["api"], all)
}

// NameBroker returns the host of a broker's API address, with the port if any of all brokers'
// addresses share a host. Without an address, it returns the ID.
func NameBroker(id, address string, all []string) string {
	hostOf := func(address string) string {
		host, _, _ := net.SplitHostPort(address)
		return host
	}
	hosts := map[string]bool{}
	for _, other := range all {
		hosts[hostOf(other)] = true
	}
	if len(hosts) < len(all) {
		return cmp.Or(address, id)
	}
	return cmp.Or(hostOf(address), id)
}

func describeWaits(b *v1.Broker) string { return strings.Join(b.GetWaits(), "; ") }

func count[N int | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// formatSeconds formats a duration with at most two units.
func formatSeconds(seconds int64) string {
	d := time.Duration(seconds) * time.Second
	switch {
	case d >= values.Day:
		d = d.Truncate(time.Hour)
	case d >= time.Hour:
		d = d.Truncate(time.Minute)
	}
	return values.DurationText(d)
}
