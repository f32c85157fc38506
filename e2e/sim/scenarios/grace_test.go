package scenarios

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func (f *fixture) formatPrefixOf(uid string) string {
	parsed, err := storage.ParseTopicUID(uid)
	f.must(err)
	return tiering.TopicPrefix(f.clusterID(), parsed)
}

func (f *fixture) countObjectsOf(uid string) (n int) {
	prefix := f.formatPrefixOf(uid)
	for _, key := range f.listKeys() {
		if strings.HasPrefix(key, prefix) {
			n++
		}
	}
	return n
}

// awaitWarning waits until a healthy cluster has exactly one warning, and returns it.
func (f *fixture) awaitWarning() (warning *v1.HealthCause) {
	f.await("a warning in a healthy cluster", func() error {
		h := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true}).GetHealth()
		if h.GetState() != v1.ClusterHealth_HEALTHY || len(h.GetWarnings()) != 1 {
			return fmt.Errorf("the health is %v", h)
		}
		warning = h.GetWarnings()[0]
		return nil
	})
	return warning
}

func TestEveryBrokerKeepsTheGracePeriodOfADeletion(t *testing.T) {
	inv.Covers(t, "INV-B7")
	simulate(t, undeletable, func(f *fixture) {
		generous, hasty := f.Brokers()[0], f.Brokers()[1]
		generous.Stop()
		generous.Config.DeleteGrace = time.Hour
		f.start(generous)
		if w := f.awaitWarning(); w.GetSetting() != "delete_grace" {
			f.t.Errorf("got the warning %v, want one about delete_grace", w)
		}
		uid := f.createNumbered(20, "")
		call(f, f.adminOf(generous).DeleteTopic, &v1.DeleteTopicRequest{Name: topic})
		f.Sleep(2 * shortGrace)
		call(f, f.adminOf(hasty).SweepBuckets, &v1.SweepBucketsRequest{})
		if f.countObjectsOf(uid) == 0 {
			f.t.Fatal("a sweep has deleted the objects within the promised period")
		}
		call(f, f.adminOf(hasty).UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic})
		f.Client = f.newClient()
		f.requireNumbered(20)
	})
}

func TestPurgeSparesWhatAnotherTopicNeeds(t *testing.T) {
	inv.Covers(t, "INV-B7", "INV-U1")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		const purge = "topic purge t --yes --uid "
		first := f.createNumbered(20, "")
		f.expect(3, purge+first, "no deleted topic")
		f.deleteFlushed(topic)
		f.expect(2, "topic purge t --yes", "--uid")
		f.expect(3, "topic purge other --yes --uid "+first)

		second := call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic}).GetTopic().GetUid()
		f.expect(5, purge+first, "topic t still reads")
		f.requireNumbered(20)
		f.deleteFlushed(topic)

		// Each of the two would leave the records in the other.
		stored := f.countObjectsOf(first) + f.countObjectsOf(second)
		f.expect(5, purge+first, "topic purge t --uid "+first+" --uid "+second)
		f.expect(5, purge+second, "topic purge t --uid "+second+" --uid "+first)
		f.createTopic(other, 1, "")
		unrelated := f.readTopic(other).GetUid()
		f.deleteFlushed(other)
		f.expect(2, purge+second+" --uid "+first+" --uid "+unrelated, "shares its records")
		if n := f.countObjectsOf(first) + f.countObjectsOf(second); n != stored || n == 0 {
			f.t.Errorf("the refused purges have left %d of %d objects, want all", n, stored)
		}

		for _, uids := range []string{first + " --uid " + second, second + " --uid " + first, first} {
			f.expect(0, purge+uids)
			if n := f.countObjectsOf(first) + f.countObjectsOf(second); n != 0 {
				f.t.Errorf("%d objects remain, want none", n)
			}
		}
		f.expect(0, "topic purge "+other+" --yes --uid "+unrelated)
		f.expect(5, "topic undelete t", "has been purged")
		if listed := call(f, f.admin().ListDeletedTopics, &v1.ListDeletedTopicsRequest{}); len(listed.Topics) > 0 {
			f.t.Errorf("got %v, want no topic to undelete", listed)
		}
	})
}

func TestUndeleteThatAPurgeOvertakesIsRefused(t *testing.T) {
	inv.Covers(t, "INV-B7")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		other := f.World.Bucket("other")
		f.expect(0, "policy create other --tiering-bucket "+other.URL)
		f.createTopic("other", 1, "other")
		uid := f.createNumbered(10, "")
		f.deleteFlushed(topic)
		// The undelete waits for this bucket after it has read the deletion.
		other.Inject(memstore.Fault{Kind: memstore.HangBefore})
		defer other.Heal()
		undeleted := make(chan error, 1)
		go func() {
			_, err := f.admin().UndeleteTopic(f.ctx, &v1.UndeleteTopicRequest{Name: topic})
			undeleted <- err
		}()
		f.Sleep(time.Second)
		// The purge is recorded, and then waits for that bucket too.
		_, _ = f.admin().PurgeTopic(f.within(5*time.Second), &v1.PurgeTopicRequest{Name: topic, Uid: uid})
		if err := <-undeleted; err == nil || !strings.Contains(err.Error(), "has been purged") {
			f.t.Errorf("the undelete returns %v, want a refusal", err)
		}
	})
}

func TestRestoreThatAPurgeOvertakesIsRefused(t *testing.T) {
	inv.Covers(t, "INV-B7")
	t.Run("before it has found the objects", func(t *testing.T) { purgeDuringRestore(t, false) })
	t.Run("after it has found the objects", func(t *testing.T) { purgeDuringRestore(t, true) })
}

func purgeDuringRestore(t *testing.T, findsObjects bool) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.flush()
		backup := f.copyBucket(func(objectstore.Info) bool { return true })
		req := &v1.RestoreTopicRequest{From: f.Cluster.Bucket.URL, Cluster: f.Client.Cluster(), Uid: uid, As: "copy"}
		// The restore lists the objects, and then the backups of the groups.
		hang := memstore.Fault{Kind: memstore.HangBefore, Op: memstore.List, Prefix: f.formatPrefixOf(uid)}
		if findsObjects {
			hang.Prefix = manifest.GroupsPrefix(f.clusterID())
		}
		f.Cluster.Bucket.Inject(hang)
		restored := make(chan error, 1)
		go func() {
			_, err := f.admin().RestoreTopic(f.ctx, req)
			restored <- err
		}()
		f.Sleep(3 * time.Second)
		f.Cluster.Bucket.Heal() // the hanging request is repeated only after its timeout
		f.deleteTopic()
		f.expect(0, "topic purge t --yes --uid "+uid)
		if err := <-restored; err == nil || !strings.Contains(err.Error(), "has been purged") {
			f.t.Fatalf("the restore returns %v, want a refusal", err)
		}

		req.From = backup
		call(f, f.admin().RestoreTopic, req)
		if records, _ := f.readAll(req.As); len(records) != 10 {
			f.t.Errorf("got %d records from the backup, want 10", len(records))
		}
	})
}
