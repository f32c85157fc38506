package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// unsavedRecords is how many records startStuckDrain leaves in two segments without an object.
const unsavedRecords = 20

// startStuckDrain deletes a topic whose uploads fail, and returns its UID.
func (f *fixture) startStuckDrain() string {
	f.t.Helper()
	uid := f.createNumbered(0, "")
	f.failUploads()
	f.sendWithKafka(numbered(0, unsavedRecords, 2))
	f.deleteWithin(maxDeletionTime, "keep uploading")
	return uid
}

// requireWholeUndelete lets a stuck drain finish.
func (f *fixture) requireWholeUndelete() {
	f.t.Helper()
	if !f.isDraining() {
		f.t.Fatal("the drain was given up, want it to wait for the bucket")
	}
	f.Cluster.Bucket.Heal()
	f.requireWithin(3*time.Minute, "the drain has ended", func() bool { return !f.isDraining() })
	f.expect(0, "topic undelete t")
	f.Client = f.newClient()
	f.requireNumbered(unsavedRecords)
	f.requireLosses(0)
}

// requireFiles waits until a broker has so many replicas of a topic.
func (f *fixture) requireFiles(limit time.Duration, b *world.Broker, uid string, want int) {
	f.t.Helper()
	f.requireWithin(limit, fmt.Sprintf("%s has %d replicas", b.Name, want), func() bool {
		return countSegmentFilesOn(b, uid) == want
	})
}

// findHolder returns a broker with a replica of a topic.
func (f *fixture) findHolder(uid string) *world.Broker {
	holds := func(b *world.Broker) bool { return countSegmentFilesOn(b, uid) > 0 }
	return f.Brokers()[slices.IndexFunc(f.Brokers(), holds)]
}

func (f *fixture) countShortSegments() int64 {
	return call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{}).GetCopies().GetShortSegments()
}

func TestDrainSurvivesTheReplacementOfEveryDisk(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B9")
	skipIfShort(t)
	simulate(t, setup{bucket: true, slots: true}, func(f *fixture) {
		uid := f.startStuckDrain()
		for _, b := range f.Brokers() {
			f.blankDisks(b)
			f.requireFiles(0, b, uid, 2) // the next disk may be replaced as soon as this broker is ready
		}
		f.requireWholeUndelete()
	})
}

func TestStatusCountsTheReplicasOfADrain(t *testing.T) {
	inv.Covers(t, "INV-B8")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.setReplicas(1)
		uid := f.startStuckDrain()
		countAtRisk := func() (n int64) {
			status := call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
			for _, failure := range status.GetRedundancy().GetBrokers() {
				n += failure.GetStops().GetSealedSegments()
			}
			return n
		}
		if got := countAtRisk(); got != 2 {
			f.t.Fatalf("the failures of brokers would stop %d segments, want 2", got)
		}
		holder := f.findHolder(uid)
		f.Kill(holder)
		f.requireWithin(time.Minute, "a replica counts as missing", func() bool { return f.countShortSegments() > 0 })
		f.start(holder)
		f.Cluster.Bucket.Heal()
		f.until("the uploaded segments no longer count", func() bool { return countAtRisk() == 0 })
	})
}

func TestDecommissionMovesTheReplicasOfADrain(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B9")
	simulate(t, setup{brokers: 4, bucket: true}, func(f *fixture) {
		f.setReplicas(1)
		uid := f.startStuckDrain()
		holder := f.findHolder(uid)
		f.setState(idOf(holder), "decommissioning")
		f.requireWithin(2*time.Minute, "the broker is removed", holder.IsRemoved)
		f.requireWholeUndelete()
	})
}

func TestFullBrokersGiveUpOnlyTheirOwnReplicasOfADrain(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B9", "INV-B10")
	for _, n := range []int{1, 2} {
		t.Run(fmt.Sprint("full=", n), func(t *testing.T) {
			if n > 1 {
				skipIfShort(t)
			}
			simulate(t, setup{bucket: true}, func(f *fixture) {
				f.expectedErrors = []string{"storage", "disk"}
				uid := f.startStuckDrain()
				deadline := time.Now().Add(time.Minute - maxDeletionTime)
				full := f.Brokers()[:n]
				for _, b := range full {
					b.Data.SetFull(true)
				}
				for _, b := range full {
					f.requireFiles(time.Until(deadline), b, uid, 0)
				}
				f.Sleep(30 * time.Second)
				files, short := f.countSegmentFiles(uid), f.countShortSegments()
				if want := 2 * (3 - n); files != want || short != 2 {
					f.t.Fatalf("got %d replicas and %d short segments, want %d and 2", files, short, want)
				}
				full[0].Data.SetFull(false)
				f.requireFiles(time.Minute, full[0], uid, 2)
				f.setAllFull(false)
				f.requireWholeUndelete()
			})
		})
	}
}

// The broker with the last replicas cannot give them up alone.
func TestDrainEndsIfAllItsBrokersAreFull(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-B10")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.expectedErrors = []string{"storage", "disk"}
		uid := f.startStuckDrain()
		deadline := time.Now().Add(time.Minute - maxDeletionTime)
		f.setAllFull(true)
		f.requireWithin(
			time.Until(deadline),
			"all disks are freed",
			func() bool { return f.countSegmentFiles(uid) == 0 },
		)
		f.expect(0, "topic list --deleted", "abandoned")
		f.setAllFull(false)
		f.Cluster.Bucket.Heal()
		f.expect(7, "topic undelete t", "newest records can be missing")
	})
}

func TestFullBrokerLeavesADrainToAnOfflineBroker(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-B10")
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.expectedErrors = []string{"storage", "disk"}
		uid := f.startStuckDrain()
		deadline := time.Now().Add(time.Minute - maxDeletionTime)
		offline := f.Brokers()[2]
		f.Kill(offline)
		for _, b := range f.Running() {
			b.Data.SetFull(true)
		}
		for _, b := range f.Running() {
			f.requireFiles(time.Until(deadline), b, uid, 0)
		}
		f.Sleep(30 * time.Second)
		f.setAllFull(false)
		f.start(offline)
		f.requireWholeUndelete()
	})
}

// The broker has the only replica of a small drain, and shares a large drain with the others.
func TestShortBrokerKeepsALastReplicaIfOthersFreeEnough(t *testing.T) {
	inv.Covers(t, "INV-B8", "INV-B9")
	skipIfShort(t)
	simulate(t, setup{bucket: true, configure: useSmallReserve}, func(f *fixture) {
		f.expectedErrors = []string{"storage", "disk"}
		f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
		f.createTopic("small", 1, "single")
		f.createTopic(topic, 1, "")
		f.awaitClaims()
		f.run("tiering", "pause")
		f.writeValue("small", "a value", 10)
		f.writeFillers(64) // two reserves
		holder := f.findPrimary("small")
		f.expect(0, "topic delete small --yes")
		f.deleteWithin(time.Second)
		f.addBallast(holder, smallReserve)
		f.Sleep(time.Minute)
		if !f.hasLogged(holder, "gave up replicas") {
			f.t.Fatal("the short broker has kept the large drain")
		}
		f.run("tiering", "resume")
		f.expect(0, "topic undelete small")
		f.Client = f.newClient()
		if records, gaps := f.readAll("small"); len(records) != 10 || len(gaps) > 0 {
			f.t.Errorf("got %d records and the gaps %v, want 10 records and no gap", len(records), gaps)
		}
	})
}

func TestFlushWaitsForADrain(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.startStuckDrain()
		f.run("tiering", "pause")
		f.expect(5, "tiering flush", "tiering is paused")
		f.run("tiering", "resume")
		time.AfterFunc(75*time.Second, func() { f.Cluster.Bucket.Heal() }) // outlasts a call
		f.expect(0, "tiering flush", "still being uploaded")
		if f.isDraining() {
			f.t.Fatal("the flush has returned during the drain")
		}
		f.expect(0, "topic undelete t")
		f.requireNumbered(unsavedRecords)
	})
}

func TestFlushReportsADrainThatIsGivenUp(t *testing.T) {
	inv.Covers(t, "INV-B9")
	simulate(
		t,
		setup{bucket: true, configure: func(c *broker.Config) { c.DeleteGrace = time.Minute }},
		func(f *fixture) {
			f.startStuckDrain()
			listed := call(f, f.admin().ListDeletedTopics, &v1.ListDeletedTopicsRequest{}).GetTopics()
			f.Sleep(time.Until(listed[0].GetDrainDeadline().AsTime()) - 2*time.Second)
			_, err := f.admin().FlushMetadata(f.within(world.Patience), &v1.FlushMetadataRequest{})
			if err == nil || !strings.Contains(err.Error(), "given up") {
				f.t.Errorf("got %v, want an error that the drain was given up", err)
			}
			f.expect(0, "tiering flush")
		},
	)
}
