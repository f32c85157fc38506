package scale

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/rangelog/layout"
)

// The limits that the policies of TestAutomaticWorkHappensWithDefaultTimers turn on. They are off
// by default.
const (
	retentionAge, localAge           = time.Hour, 2 * time.Minute
	retentionSegments, localSegments = 20, 5
	groupMaxIdle                     = 5 * time.Minute
	tombstoneRetention               = 10 * time.Minute
)

// slack is the time that a job may take after its work has become due.
const slack = 2 * time.Minute

// Each policy has one topic for each pace, named as in "busy-history".
var paces = map[string]topic{
	"busy":    {rate: 24, keys: 4},                           // fills a segment every 11 s
	"trickle": {rate: 0.002, keys: 4, interval: time.Minute}, // only the backup interval seals its segments
}

func newPolicies() map[string]*v1.PolicySettings {
	age := func(d time.Duration) *v1.MaxAge { return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}} }
	size := func(segments uint64) *v1.MaxBytes {
		return &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: segments * segmentBytes / shrink}}
	}
	return map[string]*v1.PolicySettings{
		"history": {KeyIndex: new(true)},
		"table":   {Compaction: new(true), TombstoneRetention: age(tombstoneRetention)},
		"aging": {
			RetentionMaxAge: age(retentionAge), LocalRetentionMaxAge: age(localAge), GroupMaxIdle: age(groupMaxIdle),
		},
		"sized": {RetentionMaxBytes: size(retentionSegments), LocalRetentionMaxBytes: size(localSegments)},
	}
}

// Most other tests have one broker, or shorten the timer of the job that they test. Neither shows a
// job that never gets its turn because a roll, or another broker, resets its state. This test sets
// no timer, and asks for no work. The brokers spend the day that some jobs wait for switched off,
// which takes no CPU time.
func TestAutomaticWorkHappensWithDefaultTimers(t *testing.T) {
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		r.addTopicsOfAllPolicies()
		r.writeDoomedRecords()
		r.runPeriod(period{name: "three brokers", length: 78 * time.Minute, followsStart: true})
		r.grow(3)
		r.runPeriod(period{name: "six brokers", length: 18 * time.Minute})

		r.switchOff()
		r.Sleep(25 * time.Hour)
		r.switchOn()
		for pace := range paces {
			r.abandonGroup(pace + "-history") // without an idle limit, so it must reach the backup
		}
		r.runPeriod(period{name: "the next day", length: 14 * time.Minute, followsStart: true})
		r.checkDailyWork()
		r.checkRestore()
	})
}

func (r *rig) addTopicsOfAllPolicies() {
	policies := newPolicies()
	for _, name := range slices.Sorted(maps.Keys(policies)) {
		call(r, r.Client.Admin().CreatePolicy,
			&v1.CreatePolicyRequest{Name: name, Nonce: name, Settings: policies[name], ConfirmDeletion: true})
		for _, pace := range slices.Sorted(maps.Keys(paces)) {
			spec := paces[pace]
			spec.name, spec.policy = pace+"-"+name, name
			r.addTopic(spec)
		}
	}
}

// The tombstone of deletedKey must be removed. So must every copy of the marker, including those in
// the journals and in the staging topic.
const deletedKey, marker = "deleted", "a record that expires"

func (r *rig) writeDoomedRecords() {
	c, err := r.NewClient(client.Config{Compression: client.CompressionNone})
	r.must(err)
	key := []byte(deletedKey)
	r.must(c.Produce(r.ctx, "busy-table",
		client.Record{Key: key, Value: []byte("v")}, client.Record{Key: key, Tombstone: true}))
	for pace := range paces {
		r.must(c.Transact(r.ctx,
			client.Write{Topic: pace + "-aging", Records: []client.Record{{Value: []byte(marker)}}}))
	}
	r.must(c.Close(r.ctx))
	r.Sleep(time.Second)
	if len(r.findMarkers()) == 0 {
		r.t.Fatal("the search does not find the marker on the disks")
	}
}

func (r *rig) switchOff() {
	for _, l := range r.loads {
		l.stop()
	}
	r.Sleep(time.Second)
	for _, b := range r.Running() {
		b.Signal()
	}
	r.timeUntil("the brokers to stop", time.Second, world.Patience, func() bool { return len(r.Running()) == 0 })
}

func (r *rig) switchOn() {
	r.Cluster.Start()
	r.must(r.AwaitSettled())
	for _, l := range r.loads {
		l.setRate(l.topic.rate)
	}
}

// period is a time in which the cluster is left alone, apart from some damage.
type period struct {
	name   string
	length time.Duration
	// followsStart means that the brokers have just started, so their daily checks are due.
	followsStart bool
}

// runPeriod checks that the cluster stays healthy, and that each job has done its work by the end.
func (r *rig) runPeriod(p period) {
	began, foldedBefore := time.Now(), r.readTiering().GetFoldedSegments()
	report := func(what string, err error) {
		if err != nil {
			r.t.Errorf("%s, minute %.0f: %s: %v", p.name, time.Since(began).Minutes(), what, err)
		}
	}
	reported := map[string]bool{}
	// Until its repair, the status rightly warns of the damage that the test has caused.
	// With isDamaged, a warning therefore counts only if it is still there a minute later.
	var previous map[string]error
	runUntil := func(d time.Duration, isDamaged bool) {
		for time.Since(began) < d {
			r.Sleep(time.Minute)
			warnings := r.listWarnings(time.Since(began))
			for subject, err := range warnings {
				if !reported[subject] && (!isDamaged || previous[subject] != nil) {
					report("the status", err)
					reported[subject] = true
				}
			}
			previous = warnings
		}
	}
	for pace := range paces {
		r.abandonGroup(pace + "-aging")
	}
	runUntil(2*time.Minute, false)
	checkRepairs := r.causeDamage(p.followsStart)
	runUntil(8*time.Minute, true)
	report("repairs", checkRepairs())
	runUntil(p.length, false)

	for pace := range paces {
		report(pace+": uploads", r.checkUploads(pace+"-history"))
		report(pace+": retention by age", r.checkAges(pace+"-aging"))
		report(pace+": the key index", r.checkKeyIndex(pace))
		report(pace+": group expiry", r.checkNoGroups(pace+"-aging"))
	}
	// A trickle takes days to reach a size limit, 64 segments, or enough data for a compaction.
	report("retention by size", r.checkSizes("busy-sized"))
	report("eviction of small segments", r.checkSmallSegments("busy-history"))
	report("compaction", r.checkCompaction("busy-table", began))
	if folded := r.readTiering().GetFoldedSegments(); folded <= foldedBefore {
		report("folding", fmt.Errorf("got %d folded segments, want more than %d", folded, foldedBefore))
	}
	for _, e := range r.Logs(slog.LevelWarn) {
		if e.Source != world.RaftLibrary && e.Time.After(began.Add(8*time.Minute)) {
			report("the log", errors.New(e.String()))
			break
		}
	}
}

func (r *rig) readTiering() *v1.GetTieringStatusResponse {
	return call(r, r.Client.Admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
}

// listWarnings returns what an operator would worry about, by subject.
func (r *rig) listWarnings(elapsed time.Duration) map[string]error {
	const backupInterval = 5 * time.Minute
	warnings := map[string]error{}
	health := call(r, r.Client.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
	for _, cause := range slices.Concat(health.GetCauses(), health.GetWarnings()) {
		warnings[cause.GetAlert()] = fmt.Errorf("got %q, want no warning", cause.GetText())
	}
	if health.GetState() != v1.ClusterHealth_HEALTHY {
		warnings["state"] = fmt.Errorf("got the state %v, want HEALTHY", health.GetState())
	}
	status, limit := r.readTiering(), backupInterval+slack
	if age := status.GetBackupAge(); elapsed > limit && (age == nil || age.AsDuration() > limit) {
		warnings["backup"] = fmt.Errorf("got a backup age of %v, want at most %v", age, limit)
	}
	return warnings
}

// abandonGroup creates a group whose only member never sends a heartbeat.
func (r *rig) abandonGroup(topic string) {
	latest := &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}
	call(r, r.Client.Groups().Join, &v1.JoinRequest{Topic: topic, Group: "abandoned", Start: latest})
}

// listSealed returns the sealed segments that have not expired.
func (r *rig) listSealed(topic string) []*v1.Segment {
	return slices.DeleteFunc(r.listSegments(topic), func(s *v1.Segment) bool {
		return s.GetState() != v1.Segment_SEALED || strings.HasPrefix(s.GetWaitsFor(), "deleted")
	})
}

func ageOf(s *v1.Segment) time.Duration { return time.Since(s.GetSealTime().AsTime()) }

// findFile returns the name of a broker's file of a segment, whose ID is TOPIC/RANGE/NUMBER, or "".
func findFile(b *world.Broker, s *v1.Segment) string {
	dir := path.Join(layout.SegmentsDir, path.Dir(s.GetId()))
	number, _ := strconv.Atoi(path.Base(s.GetId()))
	entries, _ := b.Data.FS().List(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name, fmt.Sprintf("%010d", number)) && strings.HasSuffix(e.Name, ".seg") {
			return path.Join(dir, e.Name)
		}
	}
	return ""
}

// causeDamage corrupts a replica of each pace's newest uploaded segment that nobody reads, and can
// delete the object of the segment before it. It returns a check that they have been repaired.
func (r *rig) causeDamage(deletesObjects bool) (check func() error) {
	var checks []func() error
	for pace := range paces {
		name := pace + "-history"
		uploaded := slices.DeleteFunc(r.listSealed(name), func(s *v1.Segment) bool { return s.GetObject() == nil })
		if len(uploaded) < 2 {
			continue // a new trickle has no segments yet
		}
		checks = append(checks, r.corruptReplica(uploaded[len(uploaded)-1]))
		if deletesObjects {
			checks = append(checks, r.deleteObject(name, uploaded[len(uploaded)-2]))
		}
	}
	return func() (err error) {
		if len(checks) == 0 {
			return errors.New("no segment could be damaged")
		}
		for _, check := range checks {
			err = errors.Join(err, check())
		}
		return err
	}
}

func (r *rig) corruptReplica(s *v1.Segment) (checkRepaired func() error) {
	brokers := r.Brokers()
	b := brokers[slices.IndexFunc(brokers, func(b *world.Broker) bool { return b.ID().String() == s.GetReplicas()[0] })]
	at := int64(s.GetBytes()) - 10 // in the last record
	readByte := func() (byte, error) {
		file, err := b.Data.FS().Open(findFile(b, s))
		if err != nil {
			return 0, err
		}
		defer file.Close()
		var data [1]byte
		_, err = file.ReadAt(data[:], at)
		return data[0], err
	}
	intact, err := readByte()
	r.must(err)
	file, err := b.Data.FS().OpenWrite(findFile(b, s))
	r.must(err)
	_, err = file.WriteAt([]byte{^intact}, at)
	r.must(errors.Join(err, file.Sync(), file.Close()))
	return func() error {
		if got, err := readByte(); err != nil || got != intact {
			return errors.Join(fmt.Errorf("the replica of %s on %s is still corrupt", s.GetId(), b.Name), err)
		}
		return nil
	}
}

func (r *rig) deleteObject(topic string, s *v1.Segment) (checkRepaired func() error) {
	_, err := r.Cluster.Bucket.Head(r.ctx, s.GetObject().GetKey())
	r.must(errors.Join(append(r.Cluster.Bucket.Delete(r.ctx, []string{s.GetObject().GetKey()}), err)...))
	return func() error {
		all := r.listSealed(topic)
		now := all[slices.IndexFunc(all, func(o *v1.Segment) bool { return o.GetId() == s.GetId() })]
		if _, err := r.Cluster.Bucket.Head(r.ctx, now.GetObject().GetKey()); err != nil {
			return fmt.Errorf("the object of %s was not uploaded again: %w", s.GetId(), err)
		}
		return nil
	}
}

func (r *rig) checkUploads(topic string) error {
	sealed := r.listSealed(topic)
	if len(sealed) == 0 || ageOf(sealed[len(sealed)-1]) > 5*time.Minute+slack {
		return errors.New("no segment was sealed within the backup interval")
	}
	for _, s := range sealed {
		if s.GetObject() == nil && ageOf(s) > slack {
			return fmt.Errorf("segment %s has no object after %v: %s", s.GetId(), ageOf(s), s.GetWaitsFor())
		}
	}
	return nil
}

// checkEvicted requires that a segment has no replica, and no file on any broker.
func (r *rig) checkEvicted(s *v1.Segment) error {
	hasFile := slices.ContainsFunc(r.Brokers(), func(b *world.Broker) bool { return findFile(b, s) != "" })
	if len(s.GetReplicas()) > 0 || hasFile {
		return fmt.Errorf("segment %s has the replicas %v or a file after %v, want none: %s",
			s.GetId(), s.GetReplicas(), ageOf(s), s.GetWaitsFor())
	}
	return nil
}

func (r *rig) checkAges(topic string) error {
	sealed := r.listSealed(topic)
	if len(sealed) < 2 {
		return fmt.Errorf("got %d sealed segments, want those of %v", len(sealed), retentionAge)
	}
	if oldest := sealed[0]; ageOf(oldest) > retentionAge+slack {
		return fmt.Errorf("segment %s has not expired after %v", oldest.GetId(), ageOf(oldest))
	}
	// The newest segment stays for the producers, so the one before it may have only just left.
	for i, s := range sealed[:len(sealed)-1] {
		if ageOf(s) > localAge+slack && ageOf(sealed[i+1]) > slack {
			if err := r.checkEvicted(s); err != nil {
				return err
			}
		}
	}
	return nil
}

func (r *rig) checkSizes(topic string) error {
	const late = 3 // segments that were sealed since the last plan
	sealed := r.listSealed(topic)
	local := slices.DeleteFunc(slices.Clone(sealed), func(s *v1.Segment) bool { return len(s.GetReplicas()) == 0 })
	sum := func(segments []*v1.Segment) (n float64) {
		for _, s := range segments {
			n += float64(s.GetBytes()) / (segmentBytes / shrink)
		}
		return n
	}
	all := sum(sealed)
	if all < retentionSegments-late || all > retentionSegments+late || sum(local) > localSegments+late {
		return fmt.Errorf("got %.1f segments' worth, %.1f of it local, want about %d and %d",
			all, sum(local), retentionSegments, localSegments)
	}
	return nil
}

func (r *rig) checkSmallSegments(topic string) error {
	const kept, late = 64, 12
	sealed := r.listSealed(topic)
	for _, s := range sealed[:max(len(sealed)-kept-late, 1)] {
		if err := r.checkEvicted(s); err != nil {
			return err
		}
	}
	return nil
}

func (r *rig) checkCompaction(topic string, since time.Time) error {
	status := call(r, r.Client.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: topic})
	isCompacted := slices.ContainsFunc(r.listSealed(topic), (*v1.Segment).GetCompacted)
	if !isCompacted || status.GetLastPassTime().AsTime().Before(since) {
		return fmt.Errorf("got %v, want a pass that has replaced segments", status)
	}
	return nil
}

func (r *rig) checkKeyIndex(pace string) error {
	stats := call(r, r.Client.Admin().GetTopicStats, &v1.GetTopicStatsRequest{Topics: []string{pace + "-history"}})
	// Ten minutes cover the open segment, and the evicted ones that are indexed together.
	limit := uint64(10 * time.Minute / max(paces[pace].interval, 5*time.Second))
	if got := stats.GetTopics()[0]; got.UnindexedOffsets == nil || got.GetUnindexedOffsets() > limit {
		return fmt.Errorf("got %v, want at most %d unindexed offsets", got, limit)
	}
	return nil
}

func (r *rig) listGroups(topic string) []*v1.GroupSummary {
	return call(r, r.Client.Groups().ListGroups, &v1.ListGroupsRequest{Topic: topic}).GetGroups()
}

func (r *rig) checkNoGroups(topic string) error {
	if groups := r.listGroups(topic); len(groups) > 0 {
		return fmt.Errorf("got the groups %v, want none", groups)
	}
	return nil
}

// checkDailyWork checks the work that waits for a day.
func (r *rig) checkDailyWork() {
	if err := r.checkCompaction("trickle-table", time.Time{}); err != nil {
		r.t.Errorf("compaction of a trickle: %v", err)
	}
	for record, err := range r.Client.History(r.ctx, "busy-table", []byte(deletedKey), client.HistoryConfig{}) {
		r.t.Errorf("got %v and %v for a deleted key, want its tombstone to be removed", record, err)
	}
	if found := r.findMarkers(); len(found) > 0 {
		r.t.Errorf("an expired record is still in %v, want it to be deleted", found)
	}
}

// findMarkers returns the files and objects that contain the marker.
func (r *rig) findMarkers() (names []string) {
	objects, err := r.Cluster.Bucket.Objects(r.ctx)
	r.must(err)
	sources := []iter.Seq2[string, []byte]{maps.All(objects)}
	for _, b := range r.Brokers() {
		sources = append(sources, b.Data.Files())
	}
	for _, source := range sources {
		for name, data := range source {
			if bytes.Contains(data, []byte(marker)) {
				names = append(names, name)
			}
		}
	}
	return names
}

// checkRestore loses all brokers, and restores their backup, which nobody has flushed.
func (r *rig) checkRestore() {
	due := map[string]uint64{} // the end of what was sealed some time ago
	for pace := range paces {
		for _, s := range r.listSealed(pace + "-history") {
			if ageOf(s) > slack {
				due[pace+"-history"] = s.GetEnd()
			}
		}
	}
	for _, l := range r.loads {
		l.stop()
	}
	r.Sleep(time.Second)
	r.Kill(r.Running()...)
	from := r.Cluster.Bucket.URL
	var err error
	r.Cluster, err = r.NewCluster(world.ClusterConfig{Name: "restored", Zones: zones})
	r.must(err)
	for pace := range paces {
		topic := pace + "-history"
		end := due[topic]
		r.must(r.RunCommand(r.ctx, "restore", "--from", from, "--topic", topic, "--yes").Err())
		sealed, groups := r.listSealed(topic), r.listGroups(topic)
		if !slices.ContainsFunc(sealed, func(s *v1.Segment) bool { return s.GetEnd() == end }) || len(groups) != 1 {
			r.t.Errorf("restored %s has %d segments and the groups %v, want offsets up to %d, and its group",
				topic, len(sealed), groups, end)
		}
	}
}
