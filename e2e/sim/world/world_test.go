package world

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestPowerLossOfAllKeepsAcknowledgedRecords(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		all, lost := f.Brokers(), 0
		for i, disk := range []*Disk{all[0].Data, all[1].Raft, all[2].Data, all[0].Raft} {
			f.produce()
			losses := make(chan int, 1)
			go func() {
				n := f.PowerLossDuringSync(disk, time.Second, all...)
				f.Start()
				losses <- n
			}()
			f.produce()
			f.createTopic(fmt.Sprint("other", i))
			lost += <-losses
			f.check(f.AwaitReady())
			f.checkRecords()
		}
		if lost == 0 {
			f.t.Error("no unsynced write was lost")
		}
	})
}

func TestWritesContinueWithoutEachBroker(t *testing.T) {
	for name, stop := range map[string]func(*Broker){
		"kill":       func(b *Broker) { b.world.Kill(b) },
		"power loss": func(b *Broker) { b.world.PowerLoss(b) },
		"shutdown":   (*Broker).Stop,
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, ClusterConfig{}, func(f *fixture) {
				for _, b := range f.Brokers() {
					f.produce()
					stop(b)
					f.produce()
					f.checkRecords()
					b.Start()
					f.check(f.AwaitReady())
				}
			})
		})
	}
}

func TestRecordsSurviveTheReplacementOfEveryDisk(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		for _, b := range f.Brokers() {
			f.produce()
			old := b.ID()
			b.BlankDisks()
			b.Start()
			f.check(f.AwaitSettled())
			if b.ID() == old {
				f.t.Error("the broker has kept its ID")
			}
			f.checkRecords()
		}
	})
}

func TestGrownClusterSurvivesTheLossOfAZone(t *testing.T) {
	withCluster(t, ClusterConfig{Brokers: 5, Zones: []string{"a", "b", "c"}}, func(f *fixture) {
		f.AddBroker("c")
		f.check(f.AwaitSettled())
		f.produce()
		f.Net.Reset(f.ClientHost)
		f.PowerLoss(f.Brokers()[2], f.Brokers()[5])
		f.produce()
		f.checkRecords()
	})
}

func TestBrokerRecoversFromDiskFaults(t *testing.T) {
	for name, set := range map[string]func(*Broker, bool){
		"full data disk": func(b *Broker, on bool) { b.Data.SetFull(on) },
		"full Raft disk": func(b *Broker, on bool) { b.Raft.SetFull(on) },
		"failing disk":   (*Broker).SetDiskFailing,
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, ClusterConfig{}, func(f *fixture) {
				b := f.Brokers()[0]
				f.Sleep(3 * time.Second) // the reserves are filled in the background
				set(b, true)
				f.check(f.Await("the fault to show", func(context.Context) error {
					f.produce()
					f.flush()
					if b.Ready() == nil {
						return errors.New("the broker is ready")
					}
					return nil
				}))
				f.PowerLoss(b)
				b.Start()
				f.produce()
				set(b, false)
				f.check(f.AwaitReady())
				f.checkRecords()
			})
		})
	}
}

func TestRecordsAreVisibleInFilesAndObjects(t *testing.T) {
	withCluster(t, ClusterConfig{Brokers: 1}, func(f *fixture) {
		bucket := f.Cluster.Bucket
		bucket.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put, Times: 2})
		f.produce()
		f.flush()
		if bucket.Heal() != 2 {
			f.t.Error("the injected errors had no effect")
		}
		objects, err := bucket.Objects(f.newContext())
		f.check(err)
		if value := f.acknowledged[0]; count(maps.All(objects), value) == 0 ||
			count(f.Brokers()[0].Data.Files(), value) == 0 {
			f.t.Errorf("the bucket or the disk lacks %s", value)
		}
		if !slices.ContainsFunc(f.Logs(slog.LevelInfo), func(e LogEntry) bool { return e.Source == "b1" }) {
			f.t.Error("the log is empty")
		}
	})
}

func count(files iter.Seq2[string, []byte], text string) (n int) {
	for _, data := range files {
		n += bytes.Count(data, []byte(text))
	}
	return n
}

func TestKafkaClientsUsePooledCodersInSeveralWorlds(t *testing.T) {
	for range 2 {
		withCluster(t, ClusterConfig{Brokers: 1}, func(f *fixture) {
			call(f, f.Client.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "k", Nonce: "k", KafkaPartitions: 2})
			kafka, err := f.NewKafkaClient(
				kgo.ProducerBatchCompression(kgo.ZstdCompression()), kgo.ConsumeTopics("k"), kgo.ConsumerGroup("g"))
			f.check(err)
			value := strings.Repeat("compressible", 1000)
			f.check(kafka.ProduceSync(f.newContext(), &kgo.Record{Topic: "k", Value: []byte(value)}).FirstErr())
			if got := kafka.PollFetches(f.newContext()).Records(); len(got) != 1 || string(got[0].Value) != value {
				f.t.Errorf("consumed %v", got)
			}
		})
	}
}

func TestExitOfABrokerIsReported(t *testing.T) {
	err := Run(t, *seed, func(t *testing.T, w *World) {
		c, err := w.NewCluster(ClusterConfig{Brokers: 1})
		if err != nil {
			t.Fatal(err)
		}
		b := c.Brokers()[0]
		b.Stop()
		b.Data.format() // the Raft directory now belongs to another broker
		b.Start()
		if c.AwaitReady() == nil {
			t.Error("the cluster is ready without its broker")
		}
	})
	if !errors.Is(err, storage.ErrDataDirRefused) {
		t.Errorf("Run returned %v", err)
	}
}
