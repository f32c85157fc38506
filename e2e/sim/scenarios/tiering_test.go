package scenarios

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// tiered keeps no local copy for the sake of a producer's state.
var tiered = setup{bucket: true, configure: func(c *broker.Config) { c.ProducerExpiry = time.Millisecond }}

// readObject returns nil if there is no such object.
func (f *fixture) readObject(key string) []byte {
	f.t.Helper()
	body, _, err := f.Cluster.Bucket.Get(f.ctx, key, objectstore.Whole)
	if err != nil {
		return nil
	}
	defer body.Close()
	data, err := io.ReadAll(body)
	f.must(err)
	return data
}

// awaitEviction flushes the topic, and returns its sealed segments once they have no local copy.
func (f *fixture) awaitEviction() (sealed []*v1.Segment) {
	f.t.Helper()
	f.flush()
	f.until("the local copies are evicted", func() bool {
		sealed = f.listSegments(topic, v1.Segment_SEALED)
		return !slices.ContainsFunc(sealed, func(s *v1.Segment) bool { return len(s.GetReplicas()) > 0 })
	})
	return sealed
}

// auditBucket requires an object of the right size for every sealed segment, and no unexpected one.
func (f *fixture) auditBucket() {
	f.t.Helper()
	f.await("the metadata and the bucket agree", func() error {
		sealed := f.listSegments(topic, v1.Segment_SEALED)
		for _, s := range sealed {
			if o := s.GetObject(); o == nil || len(f.readObject(o.GetKey())) != int(o.GetBytes()) {
				return fmt.Errorf("the bucket lacks %v", s)
			}
		}
		found := call(f, f.admin().SweepBuckets, &v1.SweepBucketsRequest{DryRun: true}).GetBuckets()[0]
		if found.GetLive().GetCount() != uint64(len(sealed)) ||
			found.GetUnknown().GetCount()+found.GetStrange().GetCount()+found.GetFailed().GetCount() > 0 {
			return fmt.Errorf("%d segments are sealed, and a sweep finds %v", len(sealed), found)
		}
		return nil
	})
}

// loseAndRestore destroys a cluster with one topic, and restores that in a new cluster.
func (f *fixture) loseAndRestore(cfg setup, groups int) *fixture {
	f.t.Helper()
	f.Kill(f.Running()...)
	n, from := f.newCluster(cfg), f.Cluster.Bucket.URL
	plan := call(n, n.admin().PlanRestore, &v1.PlanRestoreRequest{From: from})
	if all := plan.GetTopics(); len(all) != 1 || len(all[0].GetHoles()) > 0 || int(all[0].GetGroups()) != groups {
		f.t.Fatalf("the plan is %v", plan)
	}
	done := call(n, n.admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: from, Cluster: plan.GetCluster(), Uid: plan.GetTopics()[0].GetUid()}).GetTopic()
	if int(done.GetGroups()) != groups || done.GetNote() != "" {
		f.t.Fatalf("restored %v", done)
	}
	return n
}

// Brokers lose power while their uploads hang. No record may be lost, and the bucket must match the
// metadata. An empty cluster then restores everything, and adopts it.
func TestTieringSurvivesCrashesAndOutages(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T2", "INV-T9", "INV-T14", "INV-D1", "INV-H2")
	skipIfShort(t)
	simulate(t, tiered, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{
			SegmentMaxAge: durationpb.New(2 * time.Second), LocalRetentionMaxAge: maxAge(0),
		})
		u, bucket := f.startLoad(4), f.Cluster.Bucket
		for _, b := range f.Brokers() {
			bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
			f.Sleep(4 * time.Second)
			u.grow() // writes do not wait for the bucket
			f.PowerLoss(b)
			u.grow()
			if bucket.Heal() == 0 {
				f.t.Fatal(errNoFault)
			}
			f.start(b)
		}
		u.end()
		f.awaitEviction()
		f.auditBucket()
		u.verifyAt(f)
		n := f.loseAndRestore(tiered, 0)
		u.verifyAt(n)
		call(n, n.admin().AdoptTopic, &v1.AdoptTopicRequest{Topic: topic})
		n.auditBucket()
		bucket.Vanish()
		u.verifyAt(n)
	})
}

// groupProgress holds the records that a group has processed, and the gaps of each range.
type groupProgress struct {
	name            string
	mu              sync.Mutex
	processed, gaps counts
}

func nameRecord(r client.Record) string { return fmt.Sprintf("%s=%s", r.Key, r.Value) }

// work processes at most so many records as a new member.
func (g *groupProgress) work(f *fixture, most int) {
	count := func(c counts, name string) {
		g.mu.Lock()
		defer g.mu.Unlock()
		c[name]++
	}
	m, err := f.Client.ConsumeGroup(topic, g.name, client.GroupConfig{
		ExitAtEnd: true, MaxRecords: 7, OnGap: func(gap client.Gap) {
			count(g.gaps, gap.Range)
			if !gap.Lost {
				f.t.Errorf("group %s: %+v", g.name, gap)
			}
		},
	})
	f.report(err)
	if err != nil {
		return
	}
	for r, err := range m.Records(f.within(world.Patience)) {
		f.report(err)
		if err != nil || most == 0 { // this record stays unprocessed
			break
		}
		most--
		count(g.processed, nameRecord(r))
	}
	f.report(m.Leave(f.ctx))
}

// One group reads half of a split topic and another all of it. The cluster is then lost, with
// records not yet uploaded. After a restore, no processed record is redelivered and no restored
// record is skipped. Each group gets one gap per range, whether or not it had read lost records.
func TestGroupsResumeAfterRestore(t *testing.T) {
	inv.Covers(t, "INV-G5", "INV-G10", "INV-C12")
	skipIfShort(t)
	const everything = -1
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		half := &groupProgress{name: "half", processed: counts{}, gaps: counts{}}
		all := &groupProgress{name: "all", processed: counts{}, gaps: counts{}}
		l := f.newLedger(topic, 1, "")
		l.keys = spreadKeys(8)
		l.writeRounds(5)
		f.setRanges(topic, 2)
		l.writeRounds(5)
		half.work(f, 40)
		f.flush()
		l.writeRounds(2)
		// The other range stays open, with records that are not uploaded.
		call(f, f.admin().SplitRange,
			&v1.SplitRangeRequest{Topic: topic, Range: f.listSegments(topic, v1.Segment_OPEN)[0].GetRange()})
		l.writeRounds(1)
		all.work(f, everything)
		if len(half.processed) != 40 || len(all.processed) != 8*13 || len(half.gaps)+len(all.gaps) > 0 {
			f.t.Fatalf("the groups are at %v and %v", half, all)
		}
		f.Sleep(time.Minute) // the groups are backed up every 30 s

		n := f.loseAndRestore(cluster, 2)
		restored, _ := n.readAll(topic)
		if len(restored) < 80 || len(restored) >= 8*13 {
			f.t.Fatalf("restored %d records", len(restored))
		}
		l.f = n
		l.writeRounds(3)
		n.Sleep(time.Second)
		g := call(n, n.Client.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: topic, Group: "all"})
		if g.GetLag() != 8*3 || g.GetLagMs() == 0 {
			f.t.Errorf("before it reads: %v", g)
		}
		wantHalf, wantAll := counts{}, maps.Clone(all.processed)
		records, _ := n.readAll(topic)
		for _, r := range records {
			wantHalf[nameRecord(r)], wantAll[nameRecord(r)] = 1, 1
		}
		half.work(n, everything)
		var members sync.WaitGroup
		for range 2 {
			members.Go(func() { all.work(n, everything) })
		}
		members.Wait()
		all.work(n, everything) // records released to a member that had already left
		if len(records) != len(restored)+8*3 ||
			!maps.Equal(half.processed, wantHalf) || !maps.Equal(all.processed, wantAll) {
			f.t.Errorf("processed %v and %v, want %v and %v", half.processed, all.processed, wantHalf, wantAll)
		}
		if len(half.gaps) != 3 || half.gaps.sum() != 3 || len(all.gaps) == 0 || all.gaps.sum() != len(all.gaps) {
			f.t.Errorf("the gaps are %v and %v", half.gaps, all.gaps)
		}
	})
}

// A broker can reach the shard of a topic, but not that of the schemas, which a flush also needs.
func TestDegradedBrokerDoesNotKeepAFlushWaiting(t *testing.T) {
	skipIfShort(t)
	simulate(t, tiered, func(f *fixture) {
		all, names := f.Brokers(), []string{"a", "b", "c", "d"}
		for _, name := range names {
			f.createTopic(name, 1, "")
		}
		for i, cut := range all {
			f.Sleep(time.Minute) // the leaders spread over the brokers
			f.Net.Cut(cut.Host, all[(i+1)%len(all)].Host)
			f.Sleep(15 * time.Second)
			for _, b := range all {
				for _, name := range names {
					began := time.Now() // simulated
					_, err := f.adminOf(b).FlushTopic(f.within(time.Minute), &v1.FlushTopicRequest{Topic: name})
					if time.Since(began) > 30*time.Second {
						f.t.Fatalf("%s neither flushed topic %s nor sent its client elsewhere: %v", b.Name, name, err)
					}
				}
			}
			f.Net.Heal()
		}
	})
}

func TestFlushLeavesABrokerThatIsCutOffWhileItWaits(t *testing.T) {
	simulate(t, tiered, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "a", 1)
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
		cut, result := f.Brokers()[0], make(chan error, 1)
		admin, ctx := f.adminOf(cut), f.within(time.Minute)
		go func() {
			_, err := admin.FlushTopic(ctx, &v1.FlushTopicRequest{Topic: topic})
			result <- err
		}()
		f.Sleep(time.Second)
		for _, b := range without(f.Brokers(), cut) {
			f.Net.Cut(cut.Host, b.Host)
		}
		err := <-result
		f.requireReason(err, v1.Reason_UNAVAILABLE)
		if !strings.Contains(err.Error(), "another broker") || client.AsError("", err).Metadata["cursor"] == "" {
			f.t.Errorf("the client cannot resume the flush elsewhere: %v", err)
		}
		f.Net.Heal()
		f.Cluster.Bucket.Heal()
	})
}
