package scenarios

import (
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore"
)

var oneWithBucket = setup{brokers: 1, bucket: true}

// The topic, its policy and the cluster go in the order of `terraform destroy`.
func TestDeletedTopicIsRestoredOnlyByName(t *testing.T) {
	inv.Covers(t, "INV-B20", "INV-F3")
	simulate(t, oneWithBucket, func(f *fixture) {
		f.expect(0, "policy create events")
		uid := f.createNumbered(10, "events")
		f.commitPartition(0, 3)
		f.deleteFlushed(topic)
		f.expect(0, "policy delete events")
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)

		from := f.Cluster.Bucket.URL
		for _, as := range []string{"", " --as t"} {
			n, restore := f.newCluster(oneWithBucket), "restore --yes --from "+from
			n.expect(0, restore, "0 topics restored", "--topic t --uid "+uid)
			if _, err := n.admin().RestoreTopic(n.ctx, &v1.RestoreTopicRequest{From: from, Uid: uid}); err == nil {
				f.t.Fatal("a deleted topic was restored without a request")
			}
			n.expect(7, restore+" --topic t --rewind-groups", "omit --rewind-groups")
			n.expect(7, restore+" --topic t"+as, "1 topic restored", "malachi policy create events", "1 problem")
			n.expect(0, restore+" --topic t"+as, "already restored")
			n.requireNumbered(10)
			n.requireLosses(0)
			if got := n.fetchOffsets(0, 1); !slices.Equal(got, []int64{3, -1}) {
				f.t.Errorf("the group has the offsets %v", got)
			}
		}
		swept := f.copyBucket(func(o objectstore.Info) bool { return !strings.HasSuffix(o.Key, ".seg") })
		f.Cluster.Bucket.Vanish()
		f.newCluster(oneWithBucket).expect(7, "restore --yes --topic t --from "+swept, "none of its objects")
	})
}

func TestRestoreOfADeletedTopicReportsItsLostTail(t *testing.T) {
	inv.Covers(t, "INV-B20")
	simulate(t, oneWithBucket, func(f *fixture) {
		older := f.createNumbered(4, "")
		f.deleteFlushed(topic)
		f.createNumbered(10, "")
		f.flush()
		f.sendWithKafka(numbered(10, 20, 2))
		f.expect(0, "topic delete t --yes --now")
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)

		n := f.newCluster(oneWithBucket)
		n.expect(7, "restore --yes --topic t --from "+f.Cluster.Bucket.URL, "can be missing", "--uid "+older)
		n.requireNumbered(10)
		n.requireLosses(2)
	})
}

func TestOlderStateOfADeletedTopicNeedsConsent(t *testing.T) {
	inv.Covers(t, "INV-B20")
	simulate(t, oneWithBucket, func(f *fixture) {
		uid := f.createNumbered(10, "")
		f.flush()
		before := len(f.listManifests(uid))
		f.expect(0, "topic trim t --all --yes")
		f.deleteFlushed(topic)
		restore := "restore --yes --topic t --as t --cluster " + f.clusterID().String() +
			" --from " + f.Cluster.Bucket.URL
		f.expect(7, restore, "malachi topic undelete t")
		keys := f.listManifests(uid)
		f.Cluster.Bucket.Delete(f.ctx, keys[:len(keys)-before])
		f.run("sweep") // it makes a tombstone of the older manifest

		for _, target := range []*fixture{f.newCluster(oneWithBucket), f} {
			target.expect(7, restore, "--accept-older-state", "0 topics restored")
			target.expect(7, restore+" --accept-older-state", "can be missing", "1 topic restored")
			target.requireNumbered(10)
		}
	})
}

func TestRestoreTakesTheLastStateOfAnUndeletedTopic(t *testing.T) {
	inv.Covers(t, "INV-B20")
	simulate(t, oneWithBucket, func(f *fixture) {
		first := f.createNumbered(10, "")
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t")
		f.expect(0, "topic trim t --all --yes")
		f.deleteFlushed(topic)

		n, restore := f.newCluster(oneWithBucket), "restore --yes --topic t --from "+f.Cluster.Bucket.URL
		n.expect(7, restore+" --uid "+first, "it was undeleted", "0 topics restored")
		n.expect(0, restore)
		n.requireNumbered(0)
	})
}
