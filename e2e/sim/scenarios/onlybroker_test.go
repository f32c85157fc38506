package scenarios

import (
	"crypto/sha256"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/storage/vfs"
)

var metadataCopy = brokerFile{name: recovery.CopyFile}

// loseRaftLog removes the Raft log of a stopped broker, and requires a refusal with some advice.
func (f *fixture) loseRaftLog(b *world.Broker, advice string) {
	f.t.Helper()
	for file := range f.readBrokerFiles(b) {
		if file.isRaft && path.Ext(file.name) == ".log" {
			f.must(fileDamage{brokerFile: file}.apply(b))
		}
	}
	if err := b.StartToFail()(); !raft.IsLost(err) || !strings.Contains(err.Error(), advice) {
		f.t.Fatalf("the broker exits with %v, want a refusal that says %q", err, advice)
	}
	f.recovered = true
}

// restoreSavedSegments waits until a broker has saved some segments, and runs `cluster salvage`.
func (f *fixture) restoreSavedSegments(b *world.Broker, count int) {
	f.until("the broker has saved the segments", func() bool {
		saved, _ := b.Data.FS().List(salvage.DirName)
		return len(saved) >= count
	})
	f.Sleep(time.Second) // the last file gets its name
	dir := f.t.TempDir() // the command reads real files
	for name, data := range b.Data.Files() {
		if path.Base(path.Dir(name)) == salvage.DirName {
			f.must(os.WriteFile(filepath.Join(dir, path.Base(name)), data, 0o600))
		}
	}
	f.run("cluster", "salvage", dir)
}

// The recovered broker has its topics and policies, can be recovered again, and can get peers.
func TestOnlyBrokerRecoversFromItsCopy(t *testing.T) {
	inv.Covers(t, "INV-N1")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		b := f.Brokers()[0]
		f.createPolicy("untiered", &v1.PolicySettings{Tiering: new(false)})
		ledgers := []*ledger{f.newLedger(topic, 2, ""), f.newLedger("local", 2, "untiered")}
		for range 2 {
			for _, l := range ledgers {
				l.writeRounds(3)
				f.flush()
				l.writeRounds(3)
			}
			f.Sleep(2 * time.Second)
			f.PowerLoss(b)
			f.loseRaftLog(b, "only broker")
			f.must(b.Recover(f.ctx, "--yes").Err())
			f.must(b.Recover(f.ctx, "--undo").Err())
			f.loseRaftLog(b, "only broker")
			f.must(b.Recover(f.ctx, "--yes").Err())
			f.must(b.Verify(f.ctx).Err())
			f.start(b)
		}
		f.start(f.addStopped(2)...)
		f.must(f.AwaitSettled())
		for _, l := range ledgers {
			l.writeRounds(1)
			l.verifyAt(f)
		}
	})
}

// A recovery can replace an intact directory, for example while its volume is not mounted. That
// directory lacks all later changes.
func TestReplacedRaftDirectoryIsRefused(t *testing.T) {
	inv.Covers(t, "INV-N1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		b := f.Brokers()[0]
		f.Sleep(2 * time.Second)
		f.PowerLoss(b)
		mountReplaced := b.Raft.SaveImage()
		f.loseRaftLog(b, "only broker")
		f.must(b.Recover(f.ctx, "--yes").Err())
		f.start(b)
		l := f.newLedger(topic, 1, "")
		l.writeRounds(1)
		f.PowerLoss(b)

		mountCurrent := b.Raft.SaveImage()
		mountReplaced()
		if result := b.Verify(f.ctx); !strings.Contains(result.Stderr, "a newer Raft directory") {
			f.t.Fatalf("the verification ends with %+v", result)
		}
		if err := b.StartToFail()(); !raft.IsLost(err) {
			f.t.Fatalf("the broker exits with %v, want a refusal", err)
		}
		mountCurrent()
		f.start(b)
		l.verifyAt(f)
	})
}

// Whatever the metadata lacks comes from the bucket, or is saved for a salvage.
func TestOnlyBrokerKeepsSegmentsThatItsCopyLacks(t *testing.T) {
	inv.Covers(t, "INV-F4")
	for _, state := range []string{"outdated", "missing"} {
		t.Run(state, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
				b := f.Brokers()[0]
				f.Sleep(2 * time.Second)
				early := f.readBrokerFiles(b)[metadataCopy]
				f.createPolicy("untiered", &v1.PolicySettings{Tiering: new(false)})
				tiered, local := f.newLedger(topic, 2, ""), f.newLedger("local", 2, "untiered")
				tiered.writeRounds(3)
				f.flush()
				tiered.writeRounds(3)
				local.writeRounds(3)
				b.Stop()
				f.loseRaftLog(b, "only broker")
				flags := []string{"--yes"}
				if state == "outdated" {
					f.must(fileDamage{metadataCopy, state, &early}.apply(b))
				} else {
					f.must(fileDamage{metadataCopy, state, nil}.apply(b))
					if result := b.Recover(f.ctx, flags...); !strings.Contains(result.Stderr, "--without-unreachable") {
						f.t.Fatalf("a recovery without a copy asks for no consent: %+v", result)
					}
					flags = append(flags, "--without-unreachable")
				}
				f.must(b.Recover(f.ctx, flags...).Err())
				f.start(b)
				tiered.writeRounds(1)
				f.flush()
				tiered.verifyAt(f)
				f.restoreSavedSegments(b, 2)
				local.topic += "-salvaged"
				local.verifyAt(f)
			})
		})
	}
}

// A copy from the time when the broker was alone must not start a second history.
func TestBrokerWithPeersDoesNotRecoverFromACopy(t *testing.T) {
	inv.Covers(t, "INV-N1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		b := f.Brokers()[0]
		f.Sleep(2 * time.Second)
		early := f.readBrokerFiles(b)[metadataCopy]
		f.start(f.addStopped(2)...)
		f.must(f.AwaitSettled())
		b.Stop()
		if _, exists := f.readBrokerFiles(b)[metadataCopy]; exists || early.size == 0 {
			f.t.Errorf("the copy had %d bytes, and still exists: %t", early.size, exists)
		}
		f.must(fileDamage{metadataCopy, "outdated", &early}.apply(b))
		f.loseRaftLog(b, "malachi broker decommission "+idOf(b))
		f.loseRaftLog(b, "malachi cluster salvage")
		if result := b.Recover(f.ctx, "--yes", "--without-unreachable"); result.ExitCode != 78 {
			f.t.Errorf("the recovery ends with %+v", result)
		}
	})
}

func TestErasureScrubsTheMetadataCopy(t *testing.T) {
	inv.Covers(t, "INV-K4")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		const key = "anna@example.com"
		b, digest := f.Brokers()[0], sha256.Sum256([]byte(key))
		f.createTopic(topic, 1, "")
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte(key), Value: []byte("v")}))
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text(key)})
		b.Stop()
		if len(searchFiles(b.Data.Files(), string(digest[:]))) == 0 {
			f.t.Fatal("the copy lacks the digest of a pending erasure")
		}
		// A failure postpones the next periodic update of the copy until after the erasure.
		obstacle := recovery.CopyFile + vfs.TempSuffix
		f.must(b.Data.FS().MkdirAll(obstacle + "/child"))
		f.start(b)
		f.until("an update fails", func() bool { return f.hasLogged(b, "failed to update the copy") })
		f.must(b.Data.FS().Remove(obstacle + "/child"))
		f.must(b.Data.FS().Remove(obstacle))
		f.until("the erasure is complete", func() bool {
			return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE
		})
		if found := searchFiles(b.Data.Files(), string(digest[:])); len(found) > 0 {
			f.t.Errorf("the digest is in %v", found)
		}
	})
}
