package scenarios

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// exportDataDir copies a stopped broker's data directory to real files.
func (f *fixture) exportDataDir(b *world.Broker) string {
	dir := f.t.TempDir()
	for file, content := range f.readBrokerFiles(b) {
		if !file.isRaft {
			path := filepath.Join(dir, file.name)
			f.must(os.MkdirAll(filepath.Dir(path), 0o700))
			f.must(os.WriteFile(path, content.used, 0o600))
			f.must(os.Truncate(path, content.size))
		}
	}
	return dir
}

// The first broker holds the only replicas of one topic. Another topic has replicas elsewhere.
func TestSalvageRestoresWhatOnlyADamagedBrokerHas(t *testing.T) {
	inv.Covers(t, "INV-N1")
	for name, peers := range map[string]int{"the only voter": 1, "one of three voters": 2} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1}, func(f *fixture) {
				f.expectedErrors = []string{""} // about the segments without a replica
				damaged := f.Brokers()[0]
				id := idOf(damaged)
				f.run("policy", "create", "single", "--replication-factor", "1")
				single := f.newLedger(topic, 2, "single")
				single.writeRounds(3)
				f.roll()
				single.writeRounds(3)
				f.start(f.addStopped(peers)...)
				f.must(f.AwaitSettled())
				f.run("policy", "create", "double", "--replication-factor", "2")
				f.newLedger("replicated", 2, "double").writeRounds(3)
				call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: "replicated"})
				single.writeRounds(1) // these records are only in the journal
				f.PowerLoss(damaged)
				f.loseRaftLog(damaged, "malachi cluster salvage")
				if peer := f.Brokers()[1]; peers == 1 {
					peer.Stop()
					f.must(peer.Recover(f.ctx, "--yes", "--lost", id).Err())
					f.start(peer)
				} else {
					f.start(f.addStopped(1)...)
					f.run("broker", "decommission", id)
				}
				f.Sleep(time.Minute)

				dir := f.exportDataDir(damaged)
				for line := range strings.Lines(f.RunCommand(f.ctx, "cluster", "salvage", dir, "--plan").Stdout) {
					if args, isCommand := strings.CutPrefix(line, "  malachi "); isCommand {
						f.run(strings.Fields(args)...)
					}
				}
				out := f.run("cluster", "salvage", dir)
				if strings.Contains(out, "replicated-salvaged") {
					f.t.Errorf("the salvage repeats records that the cluster has:\n%s", out)
				}
				single.topic += "-salvaged"
				single.verifyAt(f)
			})
		})
	}
}

// No broker starts on such a directory, so the salvage must not depend on a replay of its journal.
func TestSalvageReadsADirectoryWithADamagedMarker(t *testing.T) {
	for name, wantCode := range map[string]int{"stop": 0, "power loss": 8} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{brokers: 1}, func(f *fixture) {
				b, written := f.Brokers()[0], f.newLedger(topic, 2, "default")
				written.writeRounds(3)
				f.roll()
				written.writeRounds(3)
				if name == "stop" {
					b.Stop()
				} else {
					f.PowerLoss(b)
				}
				dir := f.exportDataDir(b)
				f.must(os.Truncate(filepath.Join(dir, "MALACHI"), 10))
				f.start(b)
				f.run("topic", "delete", topic, "--yes")

				res := f.RunCommand(f.ctx, "cluster", "salvage", dir)
				if res.ExitCode == 0 { // a power loss can also leave the files complete
					written.topic += "-salvaged"
					written.verifyAt(f)
				} else if res.ExitCode != wantCode || !strings.Contains(res.Stdout, "wrote ") {
					f.t.Fatalf("the salvage gives %v, and prints:\n%s", res.Err(), res.Stdout)
				}
			})
		})
	}
}

func TestSalvageWarnsOfChangesThatItCannotCompare(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		b := f.Brokers()[0]
		f.newLedger(topic, 1, "default").writeRounds(3)
		b.Stop()
		dir := f.exportDataDir(b)
		f.must(os.Remove(filepath.Join(dir, "MALACHI"))) // so that b does not count as stopped
		f.start(b)
		f.run("topic", "delete", topic, "--yes")
		f.await("the name is free", func() error {
			return f.RunCommand(f.ctx, "topic", "create", topic, "--override", "cleanup.policy=compact").Err()
		})
		out := f.run("cluster", "salvage", dir, "--plan")
		if !strings.Contains(out, "new UID") || strings.Contains(out, "erasure") {
			f.t.Errorf("want only a warning about the UID:\n%s", out)
		}
		f.run("policy", "update", "default", "--tombstone-retention", "off") // the marker is then not tracked
		f.run("topic", "erase", topic, "--key", "k", "--yes", "--wait")
		if out := f.run("cluster", "salvage", dir, "--plan"); !strings.Contains(out, "1 later erasure") {
			f.t.Errorf("want a warning about the erasure:\n%s", out)
		}
	})
}

func TestSalvageRestoresTheSettingsOfAnOnlyBroker(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		b := f.Brokers()[0]
		f.run("topic", "create", topic, "--kafka-partitions", "3")
		f.writeFillers(1)
		b.Stop()
		dir := f.exportDataDir(b)
		f.start(b)
		f.run("topic", "delete", topic, "--yes")
		f.Sleep(time.Minute) // the name becomes free
		f.run("cluster", "salvage", dir)
		for _, name := range []string{topic, topic + "-salvaged"} {
			restored := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name}).GetTopic()
			if restored.GetKafkaPartitions() != 3 {
				f.t.Errorf("want three partitions: %v", restored)
			}
		}
	})
}
