package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

// The thresholds of the alerts. A test compares them with the rules.
const (
	minDiskSeconds     = 86400
	maxUploadSeconds   = 14400
	maxLagSeconds      = 3600
	maxErasureSeconds  = 86400
	maxCommitSeconds   = 60
	maxDrainSeconds    = 120
	minCertificateDays = 7
	maxBadShare        = 0.01 // of failed batches, and of slow commits
)

const (
	// minFreePercent catches a nearly full disk whose growth is slow or not known yet.
	minFreePercent = 5
	// sustainedMinutes is how long a rate must stay above its threshold, which a failover does not.
	sustainedMinutes = 3
	// minFailedBatches is how many failures without a success show that writes fail.
	minFailedBatches = 10
	// maxForecastSeconds is the longest time that is extrapolated from the rate of a few minutes.
	maxForecastSeconds = 365 * 86400
	// maxGroups limits the consumer groups that are named.
	maxGroups = 5
	// maxIncomplete limits the incomplete segments that are named.
	maxIncomplete = 100
)

// checkBrokers finds the brokers that take no new segments.
func (a *assessment) checkBrokers() {
	for _, b := range a.Status.GetBrokers() {
		switch state, notReady := b.GetState(), a.Reports[b.GetId()].GetNotReady(); {
		case !b.GetAlive():
			text := "is offline"
			if absent := b.GetAbsent().GetSeconds(); absent > 0 {
				text += ", and was last seen " + formatSeconds(absent) + " ago"
			}
			a.addBroker(b, "MalachiBrokerDown", text, describeWaits(b))
		case state == "":
			a.addBroker(b, "MalachiBrokerDown", "does not respond", describeWaits(b))
		case state == "storage_failed":
			a.addBroker(b, "MalachiStorageFailed", "has a failed disk", "")
		case state == "disk_full":
			a.addBroker(b, "MalachiDiskFull", "has a full disk", "")
		case state == "disk_hung":
			a.addBroker(b, "MalachiBrokerNotReady", "has a disk that does not complete writes", "")
		case a.quorumLost: // the remaining brokers are not ready because of the others
		case state != "serving", notReady != "" && a.leaderless == 0:
			a.addBroker(b, "MalachiBrokerNotReady", "is not ready", cmp.Or(notReady, describeWaits(b), state))
		case a.Reports[b.GetId()].GetStopWaitReason() != "":
			a.addBroker(b, "", "is waiting to stop", a.Reports[b.GetId()].GetStopWaitReason())
		case b.GetAdministrativeState() == "draining":
			a.addBroker(b, "", "is draining, and takes no new segments until it is activated", describeWaits(b))
		case b.GetAdministrativeState() == "decommissioning":
			a.addBroker(b, "", "is being decommissioned", describeWaits(b))
		case len(b.GetWaits()) > 0:
			a.addBroker(b, "", "needs attention", describeWaits(b))
		}
	}
}

// checkWrites reports the first obstacle to writes, since each causes the later ones.
func (a *assessment) checkWrites() {
	blocked, unanswered := a.Blocked.GetRanges(), len(a.Blocked.GetUnansweredVnodes())
	if a.rootLost && a.leaderless == 0 && !a.quorumLost {
		a.add("MalachiNoLeader", "The root group has no leader.")
	}
	switch {
	case a.leaderless > 0 && a.quorumLost, a.writable < a.MinReplicas && len(a.causes) > 0:
		// The brokers are the cause, and the summary states the effect.
	case a.leaderless > 0:
		a.add("MalachiNoLeader", "No leader is elected for %s.", count(a.leaderless, "metadata shard"))
	case len(blocked) > 0:
		c := a.add("MalachiRangesBlocked", "Writes are blocked in %s, starting with topic %s.",
			count(len(blocked), "range"), blocked[0].GetTopic())
		linkTopic(c, blocked[0].GetTopic())
		c.Detail = blocked[0].GetBy()
	case a.areBatchesFailing():
		a.add("MalachiWritesFail", "More than 1%% of produced batches are failing.")
	case unanswered > 0 && len(a.live) == len(a.Status.GetBrokers()):
		a.add("MalachiNoLeader", "%s did not respond.", count(unanswered, "metadata shard"))
	case a.isSustained((*minute).GetSlowCommits, (*minute).GetCommits):
		a.add("MalachiQuorumSlow", "More than 1%% of writes wait over a second for their quorum.")
	}
}

func (a *assessment) checkReplication() {
	c := a.Status.GetRedundancy().GetImprovable()
	if text := a.describeUnderReplication(); text != "" {
		a.add("MalachiCopiesMissing", "%s", text)
	} else if c.GetRaftGroups()+c.GetRanges()+c.GetSealedSegments() > 0 {
		a.add("MalachiRedundancyLow", "Redundancy is being restored.").Detail = fmt.Sprintf(
			"Raft groups: %d, ranges: %d, sealed segments: %d", c.GetRaftGroups(), c.GetRanges(), c.GetSealedSegments())
	}
}

// checkIncomplete reports the under-replication that no repair can end.
func (a *assessment) checkIncomplete() {
	for _, s := range a.Incomplete[:min(len(a.Incomplete), maxIncomplete)] {
		c := a.add("MalachiCopiesMissing", "A segment of topic %s has no complete replica left, so consumers "+
			"cannot read past it.", s.Topic)
		linkTopic(c, s.Topic)
		c.Detail = fmt.Sprintf("Run `malachi segment resolve %s %s` to see what is missing, and how to accept "+
			"the loss.", s.Topic, s.ID)
	}
	if n := len(a.Incomplete); n > maxIncomplete {
		a.add("MalachiCopiesMissing", "In all, at least %d segments have no complete replica left.", n)
	}
}

// checkHosts checks the disk space, salvaged data, clock and certificate of each broker.
func (a *assessment) checkHosts() {
	for _, b := range a.Status.GetBrokers() {
		r := cmp.Or(a.Reports[b.GetId()], &intrav1.ExamineResponse{})
		switch free, total := b.GetDiskFreeBytes(), b.GetDiskTotalBytes(); {
		case b.GetState() == "disk_full":
		case r.DiskLeftSeconds != nil && r.GetDiskLeftSeconds() < minDiskSeconds:
			a.addBroker(b, "MalachiDiskFillsSoon", "will fill its disk in "+formatSeconds(r.GetDiskLeftSeconds()), "")
		case 100*free < minFreePercent*total:
			text := fmt.Sprintf("has only %s of %s free", values.RoughSize(free), values.RoughSize(total))
			a.addBroker(b, "MalachiDiskFillsSoon", text, "")
		}
		a.checkSalvage(b, r)
		// A broker that has lost all its peers distrusts its clock for lack of a comparison.
		if r.GetClockFault() != "" && (len(a.live) > 1 || len(a.Status.GetBrokers()) == 1) {
			a.addBroker(b, "MalachiClockWrong", "distrusts its clock, and has suspended retention", r.GetClockFault())
		}
		switch left := r.GetCertificateLeftSeconds(); {
		case left < 0:
			a.addBroker(b, "MalachiCertificateEnds", "has an expired certificate", r.GetExpiringCertificate())
		case r.CertificateLeftSeconds != nil && left < minCertificateDays*86400:
			text := "has a certificate that expires in " + formatSeconds(left)
			a.addBroker(b, "MalachiCertificateEnds", text, r.GetExpiringCertificate())
		}
	}
}

func (a *assessment) checkTiering() {
	var oldest int64
	var missing uint64
	faults := map[string]string{}
	for _, b := range a.Status.GetBrokers() {
		r := a.Reports[b.GetId()]
		oldest = max(oldest, r.GetOldestWaitingSeconds())
		missing += r.GetMissingObjects()
		maps.Copy(faults, r.GetBucketFaults())
	}
	if missing > 0 {
		a.add("MalachiObjectsMissing", "The bucket is missing %s.", count(missing, "object"))
	}
	if a.leaderless > 0 { // uploads need the metadata
		return
	}
	alert, behind := "MalachiUploadBacklogGrows", ""
	if oldest > maxUploadSeconds {
		alert = "MalachiBucketBehind"
		behind = " Uploads are " + formatSeconds(oldest) + " behind."
	}
	behind += a.describeBacklogGrowth()
	for _, url := range slices.Sorted(maps.Keys(faults)) {
		a.add("MalachiBucketFails", "The bucket %s is failing.%s", url, behind).Detail = faults[url]
	}
	a.checkBackups()
	if a.TieringPaused {
		a.add("", "Uploads, eviction and retention are paused until `malachi tiering resume`.%s", behind)
	} else if behind != "" && len(faults) == 0 {
		a.add(alert, "%s", behind[1:])
	}
}

// describeBacklogGrowth names the broker whose free space a growing backlog takes first, if any.
func (a *assessment) describeBacklogGrowth() (text string) {
	soonest := uint64(maxForecastSeconds)
	for _, b := range a.Status.GetBrokers() {
		r := a.Reports[b.GetId()]
		if growth := r.GetBacklogGrowth(); growth > 0 && r.GetBacklogRoomBytes()/growth < soonest {
			soonest = r.GetBacklogRoomBytes() / growth
			text = fmt.Sprintf(" The upload backlog grows by %s/s, and can fill the disk of broker %s in %s.",
				values.RoughSize(growth), a.nameBroker(b), formatSeconds(int64(max(soonest, 1))))
		}
	}
	return text
}

func (a *assessment) checkBackups() {
	var failing uint64
	example := ""
	for _, b := range a.Status.GetBrokers() {
		r := a.Reports[b.GetId()]
		failing += r.GetFailingBackups()
		example = cmp.Or(example, r.GetFailingBackup())
	}
	if failing > 0 {
		const text = "The backup is incomplete: %s cannot be written."
		a.add("MalachiBackupIncomplete", text, count(failing, "metadata object")).Detail = example
	}
}

func (a *assessment) checkAdoptions() {
	for _, b := range a.Status.GetBrokers() {
		if r := a.Reports[b.GetId()]; r.GetFailingAdoptions() > 0 {
			c := a.add("MalachiAdoptionFails", "The adoption is failing in %s, starting with %s.",
				count(r.GetFailingAdoptions(), "topic"), r.GetFailingAdoptionTopic())
			c.Topic, c.Detail = r.GetFailingAdoptionTopic(), r.GetFailingAdoptionError()
			return // after a change of leader, two brokers can report the same topics
		}
	}
}

// checkCompaction reports failures only if nothing found so far can explain them.
func (a *assessment) checkCompaction() {
	explained := len(a.live) < len(a.Status.GetBrokers()) || a.leaderless > 0 ||
		slices.ContainsFunc(a.causes, func(c *v1.HealthCause) bool { return c.Alert == "MalachiBucketFails" })
	for _, b := range a.Status.GetBrokers() {
		c := a.Reports[b.GetId()].GetCompaction()
		if topic := c.GetFailingTopic(); topic != "" && !explained {
			a.add("MalachiCompactionFails", "Compaction or erasure is failing in %s, starting with %s.",
				count(int(c.GetFailingTopics()), "topic"), topic).Topic = topic
		}
		if topic := c.GetErasureTopic(); c.GetErasureSeconds() > maxErasureSeconds {
			a.add("MalachiErasureIncomplete", "An erasure in topic %s is incomplete after %s.",
				topic, formatSeconds(c.GetErasureSeconds())).Topic = topic
		}
	}
}

// IsLagging reports whether a consumer group passes a threshold, so that a broker must report it.
func IsLagging(g *intrav1.LaggingGroup) bool {
	return g.GetLagSeconds() > maxLagSeconds || g.GetExpiredRecords() > 0
}

func (a *assessment) checkGroups() {
	// After a change of leader, two brokers can report the same group.
	byName := map[[2]string]*intrav1.LaggingGroup{}
	for _, b := range a.Status.GetBrokers() {
		for _, g := range a.Reports[b.GetId()].GetGroups() {
			if IsLagging(g) {
				byName[[2]string{g.GetTopic(), g.GetGroup()}] = g
			}
		}
	}
	groups := slices.SortedFunc(maps.Values(byName), func(x, y *intrav1.LaggingGroup) int {
		return cmp.Or(cmp.Compare(y.ExpiredRecords, x.ExpiredRecords), cmp.Compare(y.LagSeconds, x.LagSeconds),
			cmp.Compare(x.Topic, y.Topic), cmp.Compare(x.Group, y.Group))
	})
	for _, g := range groups[:min(len(groups), maxGroups)] {
		alert, text := "MalachiGroupBehind", "is "+formatSeconds(g.GetLagSeconds())+" behind"
		if n := g.GetExpiredRecords(); n > 0 {
			alert, text = "MalachiGroupRecordsExpired", "lost "+count(n, "uncommitted record")+" to retention"
		}
		c := a.add(alert, "Consumer group %s of topic %s %s.", g.GetGroup(), g.GetTopic(), text)
		c.Topic = g.GetTopic()
		c.Group = g.GetGroup()
	}
	if len(groups) > maxGroups {
		a.add("MalachiGroupBehind", "In all, %d consumer groups are behind.", len(groups))
	}
}

func (a *assessment) checkIngestion() {
	if n := a.sum((*minute).GetRejectedRecords, 0, 15); n > 0 {
		a.add("MalachiIngestRejectsRecords", "Ingestion left out %s in the last 15 minutes.", count(n, "record"))
	}
	refused := a.sum((*minute).GetRefusedRequests, 0, 15)
	// Anyone who reaches the port can cause a denial, so denials count only if they continue.
	if denied := (*minute).GetDeniedRequests; a.sum(denied, 0, 5) > 0 && a.sum(denied, 5, 15) > 0 {
		refused += a.sum(denied, 0, 15)
	}
	if refused > 0 {
		a.add("MalachiIngestRefusesRequests", "Ingestion refused %s in the last 15 minutes.", count(refused, "request"))
	}
}

type minute = intrav1.MinuteCounts

// sum adds a counter over all brokers, for the minutes with an age in [from, to).
func (a *assessment) sum(counter func(*minute) uint64, from, to int) (total uint64) {
	for _, r := range a.Reports {
		for age, m := range r.GetMinutes() {
			if age >= from && age < to {
				total += counter(m)
			}
		}
	}
	return total
}

// isSustained reports whether too many events were bad in each of the last complete minutes that
// had any. The newest of those must be recent.
func (a *assessment) isSustained(bad, all func(*minute) uint64) bool {
	minutes := 0
	for age := 1; age < 15 && minutes < sustainedMinutes; age++ {
		if total := a.sum(all, age, age+1); float64(a.sum(bad, age, age+1)) > maxBadShare*float64(total) {
			minutes++
		} else if total > 0 || (minutes == 0 && age == sustainedMinutes) {
			return false
		}
	}
	return minutes == sustainedMinutes
}

// areBatchesFailing does not wait for sustainedMinutes if no batch succeeds.
func (a *assessment) areBatchesFailing() bool {
	failed := a.sum((*minute).GetFailedBatches, 0, 2)
	return (failed >= minFailedBatches && failed == a.sum((*minute).GetBatches, 0, 2)) ||
		a.isSustained((*minute).GetFailedBatches, (*minute).GetBatches)
}
