package metadata

import (
	"bytes"
	"encoding/hex"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the golden files; never for a level that was released")

// goldenCommands is a log that uses every command and most refusals.
func goldenCommands() []Command {
	labels := map[string]string{"team": "payments", "stage": "prod"}
	yes := true
	orders := create("orders", 1)
	orders.InitialRanges = 4
	three := open("orders", 1, 0, 0, 10).in(rangeID(1, 2))
	three.Replicas, three.Quorum, three.ReplicationFactor = []storage.BrokerID{brokerA, brokerB, brokerC}, 2, 3
	sealThree := seal("orders", 1, 0, 500, 11)
	sealThree.Segment.Range, sealThree.Holders = rangeID(1, 2), []storage.BrokerID{brokerB, brokerC}
	roll := seal("bills", 2, 0, 42, 13)
	roll.Next = open("bills", 2, 1, 42, 14)
	return []Command{
		create("early", 9), // before the vnode has arcs
		initCommand(everything), initCommand(everything),
		orders, orders, create("orders", 8), create("../x", 7), create("bills", 2), create("gone", 3),
		&UpdateTopic{
			Name: "orders", UID: uid(1), Nonce: nonce(20), ExpectVersion: 1, Labels: &labels, DeletionProtection: &yes,
		},
		&UpdateTopic{Name: "orders", UID: uid(1), Nonce: nonce(21), ExpectVersion: 1, Labels: &labels},
		three, sealThree, sealThree,
		open("bills", 2, 0, 0, 12), open("bills", 2, 1, 0, 15), roll, seal("bills", 2, 1, 42, 16),
		open("bills", 2, 2, 42, 17),
		seal("bills", 2, 0, 50, 18), seal("orders", 2, 2, 50, 18),
		&DeleteTopic{Name: "orders", Nonce: nonce(22), Time: 900},
		&DeleteTopic{Name: "gone", Nonce: nonce(23), Time: 901}, create("gone", 3), create("gone", 4),
		&ForgetTopic{Name: "gone", UID: uid(3)}, &ForgetTopic{Name: "gone", UID: uid(3)},
		&DeleteTopic{Name: "gone", UID: uid(4), Nonce: nonce(24), ExpectVersion: 1, Time: 902},
	}
}

// goldenReplicaCommands is a log of the commands that came with clusters of several brokers.
func goldenReplicaCommands() []Command {
	three := open("bills", 1, 0, 0, 10)
	three.Replicas, three.Quorum, three.ReplicationFactor = []storage.BrokerID{brokerA, brokerB, brokerC}, 2, 3
	sealThree := seal("bills", 1, 0, 500, 11)
	sealThree.Holders = []storage.BrokerID{brokerB, brokerC}
	id := sealThree.Segment
	step := func(version uint64, kind ReplicaChange, b storage.BrokerID, gone bool) *UpdateReplicas {
		return &UpdateReplicas{
			TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: version, Change: kind, Broker: b, Boot: 8,
			Gone: gone,
		}
	}
	next := open("bills", 1, 1, 500, 12)
	next.Replicas, next.Quorum, next.ReplicationFactor = []storage.BrokerID{brokerB, brokerC}, 2, 3
	given := seal("bills", 1, 1, 600, 13)
	given.Holders, given.DeclaredLost = []storage.BrokerID{brokerB}, []storage.BrokerID{brokerC}
	given.Reason = SealOperator
	return []Command{
		initCommand(everything), create("bills", 1), three, step(0, ReplicaIncoming, 0xdd, false), sealThree,
		step(0, ReplicaIncoming, 0xdd, false), step(0, ReplicaIncoming, 0xdd, false),
		step(1, ReplicaConfirm, 0xdd, false),
		step(2, ReplicaDrop, brokerA, false), step(3, ReplicaDrop, brokerB, false), step(3, ReplicaDrop, brokerB, true),
		step(4, ReplicaIncoming, 0xee, false), step(0, ReplicaIncoming, 0xdd, false), next, given,
		&ResolveSegment{
			TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: 5, Nonce: nonce(20), LostFrom: 300,
			DataBytes: 900, Digest: 9, Time: 950,
		},
		&ResolveSegment{
			TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: 5, Nonce: nonce(21), LostFrom: 200,
			DataBytes: 900, Digest: 9, Time: 950,
		},
		step(6, ReplicaConfirm, 0xbad, false),
		&UpdateReplicas{TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: 6, Change: 9, Broker: 1},
	}
}

// goldenPolicyCommands is a log of what came with named policies: the binding of a topic.
func goldenPolicyCommands() []Command {
	bound := create("bills", 1)
	bound.Policy = "cheap"
	other := create("bills", 1)
	other.Policy = "dear"
	wrong := create("wrong", 2)
	wrong.Policy = "../x"
	bind := func(version uint64, n byte, policy string) *UpdateTopic {
		return &UpdateTopic{Name: "bills", UID: uid(1), Nonce: nonce(n), ExpectVersion: version, Policy: &policy}
	}
	orders := create("orders", 3)
	orders.Policy = "cheap"
	return []Command{
		initCommand(everything), bound, bound, other, wrong, orders, bind(1, 20, "dear"), bind(1, 20, "dear"),
		bind(2, 21, "../x"), bind(2, 22, ""),
	}
}

// goldenWantedCommands covers policy-driven replica counts and eviction.
func goldenWantedCommands() []Command {
	three := open("bills", 1, 0, 0, 10)
	three.Replicas, three.Quorum, three.ReplicationFactor = []storage.BrokerID{brokerA, brokerB, brokerC}, 2, 3
	sealThree := seal("bills", 1, 0, 500, 11)
	sealThree.Holders = []storage.BrokerID{brokerB, brokerC}
	id := sealThree.Segment
	drop := func(version uint64, b storage.BrokerID, wanted int) *UpdateReplicas {
		return &UpdateReplicas{
			TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: version, Change: ReplicaDrop, Broker: b,
			Wanted: wanted,
		}
	}
	return []Command{
		initCommand(everything), create("bills", 1), three, sealThree, drop(0, brokerA, 3), drop(0, brokerA, 17),
		drop(0, brokerA, 2), drop(1, brokerB, 0),
		&RaiseAttempt{TopicName: "bills", Topic: uid(1), Segment: id},
		&MarkTiered{
			TopicName: "bills", Topic: uid(1), Segment: id, Attempt: 1, DataBytes: sealThree.DataBytes,
			Digest: sealThree.Digest, ObjectBytes: sealThree.DataBytes + 99, Bucket: "dir:/b", Time: 950,
		},
		&DropLocal{TopicName: "bills", Topic: uid(1), Segment: id, ExpectVersion: 1, Wanted: 1}, drop(2, brokerB, 3),
		drop(3, brokerC, 3),
	}
}

// goldenRenewCommands covers replacing an object.
func goldenRenewCommands() []Command {
	sealed := seal("bills", 1, 0, 500, 11)
	raise := func(expect uint32, renew bool) *RaiseAttempt {
		return &RaiseAttempt{TopicName: "bills", Topic: uid(1), Segment: sealed.Segment, Expect: expect, Renew: renew}
	}
	mark := func(attempt uint32) *MarkTiered {
		return &MarkTiered{
			TopicName: "bills", Topic: uid(1), Segment: sealed.Segment, Attempt: attempt, DataBytes: sealed.DataBytes,
			Digest: sealed.Digest, ObjectBytes: sealed.DataBytes + 99, Bucket: "dir:/b", Time: 950,
		}
	}
	return []Command{initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), sealed,
		raise(0, false), mark(1), raise(1, false), raise(1, true), mark(1), mark(2), mark(2), raise(2, false),
		raise(2, true)}
}

// goldenPlacesCommands covers losses followed by intact batches.
func goldenPlacesCommands() []Command {
	sealed := seal("bills", 1, 0, 500, 11)
	lose := func(version uint64, n byte, from storage.Offset, places ...LostRegion) *ResolveSegment {
		return &ResolveSegment{
			TopicName: "bills", Topic: uid(1), Segment: sealed.Segment, ExpectVersion: version, Nonce: nonce(n),
			LostFrom: from, DataBytes: 900, Digest: 9, Time: 950, Regions: places,
		}
	}
	a := LostRegion{Pos: 200, Bytes: 150, Base: 20, Records: 30, Appended: 900}
	b := LostRegion{Pos: 600, Bytes: 200, Base: 300, Records: 7, Appended: 901}
	return []Command{initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), sealed,
		lose(0, 20, 500), lose(0, 20, 500, b), lose(0, 20, 500, b), lose(1, 21, 500, a), lose(1, 21, 500, a, b),
		lose(2, 22, 250, a)}
}

// goldenRestoredCommands covers an import with a restore time.
func goldenRestoredCommands() []Command {
	c := importTopic(10)
	c.Topic.RestoreTime = 960
	return []Command{
		initCommand(everything), c, importSegments(0, importedSegment(1, 0, 10), lostSegment(2, 10, 30)),
		finishImport(10, false),
	}
}

// goldenTimesCommands covers clock corrections.
func goldenTimesCommands() []Command {
	correct := func(version uint64, beyond, now, until, by storage.Time) *CorrectTimes {
		return &CorrectTimes{
			TopicName: "bills", Topic: uid(1), Beyond: beyond, Now: now, ExpectVersion: version, Until: until, By: by,
		}
	}
	return []Command{
		initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), seal("bills", 1, 0, 500, 11),
		correct(3, 1e6, 900, 0, 0), correct(3, 250, 900, 0, 0), correct(3, 250, 240, 0, 0), correct(3, 230, 220, 0, 0),
		correct(4, 0, 0, 1e6, 1e9), correct(5, 0, 0, 1e6, 1e9), correct(5, 0, 0, 1e6, 1e9),
	}
}

// goldenRangesCommands is a log of ranges that are split and merged.
func goldenRangesCommands() []Command {
	replace := func(seals []*SealSegment, seqs ...uint32) *ReplaceRanges {
		c := &ReplaceRanges{TopicName: "bills", Topic: uid(1), Seals: seals}
		for _, seq := range seqs {
			c.Ranges = append(c.Ranges, rangeID(1, seq))
		}
		return c
	}
	split := replace([]*SealSegment{seal("bills", 1, 0, 500, 11)}, 0)
	return []Command{
		initCommand(everything), create("bills", 1), open("bills", 1, 0, 0, 10), replace(nil, 0), split, split,
		replace(nil, 0, 1), open("bills", 1, 0, 0, 12).in(rangeID(1, 1)),
		replace(nil, 2), replace(nil, 3, 4), replace([]*SealSegment{seal("bills", 1, 0, 9, 13)}, 1, 5),
		open("bills", 1, 1, 500, 14), replace(nil, 9), replace(nil),
	}
}

// goldenLogs are the logs of the released levels, by file.
func goldenLogs() map[string][]Command {
	return map[string][]Command{
		"level5-give": goldenGiveCommands(), "level5-take": goldenTakeCommands(),
		"level1": goldenCommands(), "level1-replicas": goldenReplicaCommands(),
		"level1-policies": goldenPolicyCommands(), "level1-wanted": goldenWantedCommands(),
		"level1-import": goldenImportCommands(), "level1-renew": goldenRenewCommands(),
		"level1-restored": goldenRestoredCommands(), "level1-times": goldenTimesCommands(),
		"level1-places": goldenPlacesCommands(), "level3-ranges": goldenRangesCommands(),
		"level3-groups": goldenGroupsCommands(), "level4-expiry": goldenExpiryCommands(),
		"level8-crashes":      goldenCrashCommands(),
		"level15-kafkagroups": goldenKafkaGroupCommands(), "level14-partitions": goldenPartitionCommands(),
		"level14-overrides": goldenOverrideCommands(), "level18-groups": goldenShareCommands(),
		"level19-transactions": goldenTransactionCommands(),
		"level22-drain":        goldenDrainCommands(),
		"level22-grace":        goldenGraceCommands(),
		"level22-misfits":      goldenMisfitCommands(),
		"level23-adoption":     goldenAdoptionCommands(),
		"level23-balance":      goldenBalanceCommands(),
		"level23-demand":       goldenDemandCommands(),
		"level23-replacement":  goldenReplacementCommands(),
		"level23-sources":      goldenSourcesCommands(),
		"level24-torn":         goldenTornCommands(),
		"level24-erasures":     goldenErasureCommands(),
	}
}

// The log of each released level must produce the same results and snapshot, or mixed versions
// would diverge.
func TestGoldenLog(t *testing.T) {
	inv.Covers(t, "INV-M1")
	for name, commands := range goldenLogs() {
		golden(t, "testdata/"+name+".golden", commands)
	}
}

// golden checks a frozen log: the encoder must still write its commands, and its bytes must still
// have their results. With -rewrite, it writes the log of a level that is not released.
func golden(t *testing.T, path string, commands []Command) {
	t.Helper()
	level, _ := strconv.Atoi(regexp.MustCompile(`\d+`).FindString(path))
	if *rewrite && storage.Level(level) > storage.FloorLevel {
		writeGolden(t, path, level, commands)
	}
	frozen, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Run(path, func(t *testing.T) { replayGolden(t, strings.Split(string(frozen), "\n"), commands) })
}

func writeGolden(t *testing.T, path string, level int, commands []Command) {
	t.Helper()
	m := New(storage.CurrentLevel)
	var b strings.Builder
	fmt.Fprintf(&b, "# level %d: per entry its bytes in hex and the answer; then the snapshot. Frozen.\n", level)
	for _, c := range commands {
		entry, err := Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&b, "entry %x\n  %T -> %x\n", entry, c, apply(t, m, c).Encode())
	}
	fmt.Fprintf(&b, "snapshot %x\n", snapshot(t, m))
	if err := os.WriteFile(path, []byte(b.String()), 0o644); err != nil {
		t.Fatal(err)
	}
}

// encodeAt returns the log entry of a command as a release has written it, which chose the lowest
// level that the command needed.
func encodeAt(t testing.TB, level storage.Level, cmd Command) []byte {
	t.Helper()
	p := &intrav1.MetadataCommand{Level: uint32(level)}
	cmd.encodeTo(p)
	entry, err := deterministic.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	return entry
}

// replayGolden applies the frozen bytes, and not those of the current encoder.
func replayGolden(t *testing.T, lines []string, commands []Command) {
	t.Helper()
	m := New(storage.CurrentLevel)
	entries := 0
	var answer []byte
	for i, l := range lines {
		kind, text, _ := strings.Cut(strings.TrimSpace(l), " ")
		switch {
		case kind == "entry":
			entry, err := hex.DecodeString(text)
			if err != nil {
				t.Fatalf("line %d: %v", i+1, err)
			}
			var header intrav1.MetadataCommand
			if err := proto.Unmarshal(entry, &header); err != nil || entries == len(commands) {
				t.Fatalf("line %d is no entry of the log: %v", i+1, err)
			}
			if got := encodeAt(t, storage.Level(header.GetLevel()), commands[entries]); !bytes.Equal(got, entry) {
				t.Fatalf("line %d: the command is encoded as %x", i+1, got)
			}
			r, err := m.Apply(entry)
			if err != nil {
				t.Fatalf("line %d: %v", i+1, err)
			}
			answer = r.Encode()
			entries++
		case strings.HasPrefix(kind, "*"):
			_, want, _ := strings.Cut(l, "-> ")
			if got := hex.EncodeToString(answer); got != want {
				t.Fatalf("line %d: answer %s, want %s", i+1, got, want)
			}
		case kind == "snapshot":
			snap, err := hex.DecodeString(text)
			if err != nil {
				t.Fatalf("line %d: %v", i+1, err)
			}
			if !bytes.Equal(snap, snapshot(t, m)) {
				t.Fatal("the replayed log has another snapshot")
			}
			again := New(storage.CurrentLevel)
			if err := again.Restore(bytes.NewReader(snap)); err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(snap, snapshot(t, again)) {
				t.Fatal("restored, the golden snapshot is another")
			}
		}
	}
	if entries != len(commands) {
		t.Fatalf("%d entries, want %d", entries, len(commands))
	}
}

func goldenGraceCommands() []Command {
	purge := &PurgeTopic{Name: "orders", UID: uid(1)}
	return []Command{
		initCommand(everything), create("orders", 1), create("bills", 2), purge,
		&DeleteTopic{Name: "orders", Nonce: nonce(20), Time: 900, Grace: 50}, purge, purge,
		&DeleteTopic{Name: "bills", Nonce: nonce(21), Time: 901, Grace: 60}, &ForgetTopic{Name: "bills", UID: uid(2)},
		&PurgeTopic{Name: "orders", UID: uid(2)}, &PurgeTopic{Name: "bills", UID: uid(2)},
	}
}

func goldenMisfitCommands() []Command {
	orders := create("orders", 1)
	orders.Partitions = 2
	add := func(partitions int, m partition.Misfits) Command {
		return &AddMisfits{Name: "orders", UID: uid(1), Partitions: partitions, Misfits: m}
	}
	return []Command{initCommand(everything), orders, add(2, 1), add(2, 1), add(3, 2), add(2, 16), add(2, 4)}
}
