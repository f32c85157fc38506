package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/census"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// fillersPerReserve is how many values of newFiller have the size of smallReserve.
const fillersPerReserve = 32

func useSmallReserve(c *broker.Config) { c.DiskReserve = smallReserve }

// writeFillers writes records with random keys to the topic. The client retries each of them.
func (f *fixture) writeFillers(n int) {
	f.t.Helper()
	for range n {
		record := client.Record{Key: fmt.Append(nil, f.rng.Uint32()), Value: f.newFiller()}
		f.must(f.Client.Produce(f.within(time.Minute), topic, record))
	}
}

// addBroker waits only for the new broker, because a full broker is not ready.
func (f *fixture) addBroker() *world.Broker {
	f.t.Helper()
	b := f.addStopped(1)[0]
	b.Start()
	f.await("the new broker is ready", b.Ready)
	return b
}

func (f *fixture) requireRecordCount(want int) {
	f.t.Helper()
	if records, gaps := f.readAll(topic); len(records) != want || len(gaps) > 0 {
		f.t.Fatalf("read %d records and the gaps %v, want %d records", len(records), gaps, want)
	}
}

// takeCensus waits until the status and the metrics agree with the files.
func (f *fixture) takeCensus() (missing census.Missing) {
	f.t.Helper()
	f.await("the status agrees with the files", func() (err error) {
		missing, err = f.Census().Compare(f.within(world.Patience))
		return err
	})
	return missing
}

func (f *fixture) awaitAllCopies() {
	f.t.Helper()
	f.until("no copy is missing", func() bool { return f.takeCensus().Segments == 0 })
}

func (f *fixture) requireReserve(b *world.Broker) {
	f.t.Helper()
	const slack = smallReserve / 16 // for headers and footers
	if free, _, err := b.Data.FS().Space("."); err != nil || free < smallReserve-slack {
		f.t.Fatalf("%s has %d bytes free, with a reserve of %d: %v", b.Name, free, smallReserve, err)
	}
}

func TestFullBrokerKeepsItsReserveAndCountsOnlyItsFiles(t *testing.T) {
	inv.Covers(t, "INV-N2", "INV-R7")
	simulate(t, setup{configure: useSmallReserve}, func(f *fixture) {
		f.run("policy", "update", "default", "--segment-max-bytes", "1MiB")
		f.createTopic(topic, 2, "")
		small := f.Brokers()[2]
		f.addBallast(small, smallReserve*3/2)
		f.writeFillers(2 * fillersPerReserve)
		f.roll()
		f.Sleep(10 * time.Second)
		f.requireReserve(small)
		if f.takeCensus().Segments == 0 {
			f.t.Fatal(errNoFault)
		}

		f.addBroker()
		f.awaitAllCopies()
		f.requireReserve(small)
		f.requireRecordCount(2 * fillersPerReserve)
	})
}

func TestFullBrokerStaysFullWithoutItsPartialReplica(t *testing.T) {
	skipIfShort(t)
	for _, remedy := range readRunbook(t, "MalachiDiskFull")[1:] { // the first introduces them
		t.Run(strings.Fields(remedy)[0], func(t *testing.T) {
			simulate(t, setup{configure: useSmallReserve}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				small := without(f.Brokers(), f.findPrimary(topic))[0]
				f.addBallast(small, 2*smallReserve)
				f.writeFillers(fillersPerReserve + 4)
				f.until("the partial replica is given up", func() bool { return f.takeCensus().Segments == 1 })
				f.Sleep(10 * time.Second)
				if state := f.describeBroker(idOf(small)).GetState(); state != "disk_full" {
					f.t.Fatalf("the broker is %s, although it has no room for its replica", state)
				}
				f.run("policy", "update", "default", "--segment-max-bytes", "1MiB")
				f.followRemedy(remedy, small)
				f.requireWithin(3*time.Minute, "no disk is full", func() bool { return !f.isFiring("MalachiDiskFull") })
				f.takeCensus()
			})
		})
	}
}

// Version 0.6.0 also leaves sealed segments that list a full broker without their data.
func TestBrokerThatStartsFullGivesUpTheCopiesThatItLacks(t *testing.T) {
	inv.Covers(t, "INV-N2")
	simulate(t, setup{}, func(f *fixture) {
		small := f.Brokers()[2]
		f.createTopic(topic, 1, "")
		for range 3 {
			f.writeFillers(4)
			f.roll()
		}
		f.awaitAllCopies()
		f.Sleep(2 * time.Second) // for the footers
		sealed := f.listSegments(topic, v1.Segment_SEALED)
		small.Stop()
		f.must(small.Data.FS().Remove(findReplica(small, sealed[0])))
		f.rewriteReplica(small, sealed[1], flipInBatches(1))
		f.addBallast(small, small.Config.DiskReserve/2)
		small.Start()
		f.until("two copies count as missing", func() bool { return f.takeCensus().Segments == 2 })

		f.must(small.Data.FS().Remove("ballast"))
		f.awaitAllCopies()
		f.requireRecordCount(12)
	})
}

func TestBrokersDrainFailAndLeaveBesideAFullBroker(t *testing.T) {
	inv.Covers(t, "INV-N2")
	skipIfShort(t)
	simulate(t, setup{brokers: 6}, func(f *fixture) {
		full, leaving, lost := f.Brokers()[0], f.Brokers()[1], f.Brokers()[5]
		f.createTopic(topic, 16, "")
		f.writeFillers(fillersPerReserve)
		f.addBallast(full, full.Config.DiskReserve/2)

		f.setState(idOf(leaving), "draining")
		f.until("no open segment is on the full or the draining broker", func() bool {
			return !slices.ContainsFunc(f.listSegments(topic, v1.Segment_OPEN), func(s *v1.Segment) bool {
				return slices.Contains(s.GetReplicas(), idOf(full)) || slices.Contains(s.GetReplicas(), idOf(leaving))
			})
		})
		f.writeFillers(fillersPerReserve)
		f.Kill(lost)
		for _, b := range []*world.Broker{lost, leaving} {
			f.setState(idOf(b), "decommissioning")
			f.until(b.Name+" has left", func() bool { return f.describeBroker(idOf(b)) == nil })
		}
		f.awaitAllCopies()
		f.requireRecordCount(2 * fillersPerReserve)
	})
}

// The disk fills before any segment reaches its size or age. The records take three times its room.
func TestOpenSegmentsDoNotKeepADiskFull(t *testing.T) {
	skipIfShort(t)
	const records = 9 * fillersPerReserve
	for name, limit := range map[string]string{
		"size": "--retention-max-bytes=2MiB", "age": "--retention-max-age=0s", "bucket": "--tiering=on",
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: name == "bucket", configure: useSmallReserve}, func(f *fixture) {
				f.run("policy", "update", "default", "--yes", "--segment-max-bytes=2MiB", limit)
				f.createTopic(topic, 16, "")
				f.addBallast(f.Brokers()[0], 4*smallReserve)
				f.writeFillers(records)
				if name == "bucket" {
					f.requireRecordCount(records)
				}
			})
		})
	}
}

// Each full broker has to keep its corrupt file, because only one other replica is intact.
func TestCopiesThatCannotBeGivenUpCountAsMissing(t *testing.T) {
	inv.Covers(t, "INV-N2")
	for name, remedy := range map[string]func(*fixture, *world.Broker){
		"space":   func(f *fixture, b *world.Broker) { f.must(b.Data.FS().Remove("ballast")) },
		"brokers": func(f *fixture, _ *world.Broker) { f.addBroker() },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				f.writeFillers(4)
				f.roll()
				f.Sleep(2 * time.Second) // for the footers
				seg, full := f.listSegments(topic, v1.Segment_SEALED)[0], f.Brokers()[1:]
				for _, b := range full {
					b.Stop()
					f.rewriteReplica(b, seg, flipInBatches(1))
					f.addBallast(b, b.Config.DiskReserve/2)
				}
				for _, b := range full {
					b.Start()
				}
				f.requireWithin(3*time.Minute, "both copies count as missing", func() bool {
					status, err := f.admin().GetClusterStatus(f.within(callTimeout), &v1.GetClusterStatusRequest{})
					return err == nil && f.hasLogged(nil, "keeping an incomplete replica") &&
						status.GetCopies().GetMissingBytes() == 2*int64(seg.GetBytes())
				})
				for _, b := range full {
					remedy(f, b)
				}
				f.awaitAllCopies()
				f.requireRecordCount(4)
			})
		})
	}
}

func TestSegmentsWithLanesDoNotKeepTheDisksFull(t *testing.T) {
	inv.Covers(t, "INV-X2")
	simulate(t, setup{bucket: true, configure: useSmallReserve}, func(f *fixture) {
		f.must(f.commitKafka(f.newKafkaProducer(1, "", kgo.TransactionalID("k")), 0, "first"))
		f.writeFillers(2 * fillersPerReserve)
		f.roll()
		f.flush()
		for _, b := range f.Brokers() {
			f.addBallast(b, smallReserve/2)
		}
		f.Sleep(30 * time.Second)
		sealed := f.listSegments(topic, v1.Segment_SEALED)
		if len(sealed[0].GetReplicas()) > 0 || len(sealed[len(sealed)-1].GetReplicas()) == 0 {
			f.t.Fatalf("want the records only in the bucket, and the lanes in a local segment: %v", sealed)
		}
		f.writeFillers(1)
		f.requireRecordCount(2 + 2*fillersPerReserve)
	})
}

// trimPartition deletes the records of partition 0 below an offset, as DeleteRecords does.
func (f *fixture) trimPartition(before int64) error {
	_, err := f.admin().TrimTopic(f.within(time.Minute), &v1.TrimTopicRequest{
		Topic: topic, BeforeKafkaOffsets: map[int32]int64{0: before},
	})
	return err
}

func TestShortDiskDeletesATrimmedOpenSegment(t *testing.T) {
	simulate(t, setup{brokers: 1, configure: useSmallReserve}, func(f *fixture) {
		f.run("topic", "create", topic, "--kafka-partitions", "1")
		f.writeFillers(2 * fillersPerReserve)
		f.must(f.trimPartition(2 * fillersPerReserve))
		b := f.Brokers()[0]
		f.addBallast(b, smallReserve*3/2)
		f.requireWithin(3*time.Minute, "the trimmed records take no space", func() bool {
			free, _, err := b.Data.FS().Space(".")
			return err == nil && free > 3*smallReserve
		})
		if open := f.listSegments(topic, v1.Segment_OPEN); len(open) != 1 || open[0].GetEnd() == open[0].GetBase() {
			f.t.Fatalf("the producer table was not written again: %v", open)
		}
	})
}

func TestTrimByOffsetsFreesAFullDisk(t *testing.T) {
	simulate(t, setup{brokers: 1, configure: useSmallReserve}, func(f *fixture) {
		// After a transaction, a trim must save the producer table, however old it is.
		f.must(f.commitKafka(f.newKafkaProducer(1, "", kgo.TransactionalID("k")), 0, "first"))
		f.writeFillers(2 * fillersPerReserve)
		f.roll()
		f.writeFillers(1)
		f.addBallast(f.Brokers()[0], 0)
		f.roll() // there is no room for the next replica, which the table needs
		end := int64(f.listSegments(topic, v1.Segment_SEALED)[1].GetEnd())
		f.requireWithin(3*time.Minute, "the trim succeeds", func() bool { return f.trimPartition(end) == nil })
		f.writeFillers(1)
	})
}

// The only segment has the producer table, which must be written again before the segment can go.
func TestProducerTableDoesNotKeepTheDisksFull(t *testing.T) {
	inv.Covers(t, "INV-X2")
	skipIfShort(t)
	remedies := map[string]func(*fixture){
		"eviction": func(*fixture) {},
		"retention": func(f *fixture) {
			f.run("policy", "update", "default", "--segment-max-age", "1m", "--retention-max-age", "1m", "--yes")
		},
		"trim": func(f *fixture) {
			sealed := f.listSegments(topic, v1.Segment_SEALED)
			end := int64(sealed[len(sealed)-1].GetEnd())
			f.await("the trim succeeds", func() error { return f.trimPartition(end) })
		},
	}
	for name, remedy := range remedies {
		for _, brokers := range []int{1, 3} {
			cluster := setup{brokers: brokers, bucket: name == "eviction", configure: useSmallReserve}
			t.Run(fmt.Sprint(name, "/brokers=", brokers), func(t *testing.T) {
				simulate(t, cluster, func(f *fixture) {
					f.must(f.commitKafka(f.newKafkaProducer(1, "", kgo.TransactionalID("k")), 0, "first"))
					f.writeFillers(2 * fillersPerReserve)
					f.roll()
					for _, b := range f.Brokers() {
						f.addBallast(b, smallReserve*3/4)
					}
					f.until("a disk is full", func() bool { return f.isFiring("MalachiDiskFull") })
					remedy(f)
					f.Sleep(3 * time.Minute)
					if f.isFiring("MalachiDiskFull") {
						f.t.Fatal("a disk is still full")
					}
					f.writeFillers(1)
				})
			})
		}
	}
}
