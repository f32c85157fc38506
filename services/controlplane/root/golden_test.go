package root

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
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the golden files; never for a level that was released")

func goldenCommands() []Command {
	other := register(1, 0, 9)
	other.ID = 0x78
	return []Command{
		register(1, 0, 2), founding(4), founding(4), founding(0), register(1, 0, 2), register(1, 0, 2),
		register(1, 0, 3),
		other, &ConfirmVnode{Vnode: 0}, &ConfirmVnode{Vnode: 3}, &ConfirmVnode{Vnode: 4},
		&RefreshBroker{ID: broker, Boot: 1, JournalGroup: 77}, &RefreshBroker{ID: broker, Boot: 2, JournalGroup: 78},
		register(2, 76, 4), register(2, 77, 5), &SetLevel{Expect: 1, To: 2}, &SetLevel{Expect: 1, To: 1},
	}
}

// goldenClusterCommands is a log of the commands that came with clusters of several brokers.
func goldenClusterCommands() []Command {
	found := founding(2)
	found.Brokers = 5
	named := register(1, 3, 2)
	named.Attributes, named.Time = map[string]string{"zone": "a", "rack": "7"}, 1000
	rf, bad, acks, bytes := 5, 9, AcksAll, uint64(1<<20)
	return []Command{
		admit(0x88, 10), found, named, joined(0xa1, 1, 41), joined(0xa2, 1, 42), joined(0xa3, 1, 43),
		joined(0xa4, 1, 44), joined(0xa5, 1, 45), admit(0x88, 10), admit(0x88, 11), admit(0, 12),
		&BrokerReady{ID: broker, Boot: 1},
		&BrokerReady{ID: broker, Boot: 2}, admit(0x99, 13), joined(0x88, 1, 14), &BrokerReady{ID: 0x88, Boot: 1},
		&SetBrokerState{ID: 0x88, To: BrokerDraining, Nonce: nonce(20)},
		&SetBrokerState{ID: 0x88, ExpectVersion: 1, To: BrokerDecommissioning, Nonce: nonce(21)},
		&RemoveBroker{ID: 0x88},
		&SetBrokerState{ID: 0x99, To: BrokerDecommissioning, Nonce: nonce(22)}, &RemoveBroker{ID: 0x99},
		&RemoveBroker{ID: 0x99}, admit(0x99, 13),
		joined(0x99, 1, 15), &RetireReplicas{ID: 0x88}, &RetireReplicas{ID: 0x88},
		&RetireReplicas{ID: 0x88, ExpectGeneration: 4},
		&UpdatePolicy{
			Nonce: nonce(30), ExpectVersion: 1,
			Change: Settings{ReplicationFactor: &rf, Acks: &acks, SegmentMaxBytes: &bytes},
		},
		&UpdatePolicy{
			Nonce: nonce(30), ExpectVersion: 1,
			Change: Settings{ReplicationFactor: &rf, Acks: &acks, SegmentMaxBytes: &bytes},
		},
		&UpdatePolicy{Nonce: nonce(31), ExpectVersion: 1, Change: Settings{ReplicationFactor: &rf}},
		&UpdatePolicy{Nonce: nonce(32), ExpectVersion: 2, Change: Settings{ReplicationFactor: &bad, MinReplicas: &bad}},
	}
}

// goldenPolicyCommands is a log of the commands that came with named policies.
func goldenPolicyCommands() []Command {
	every := settingsUpTo(storage.FirstLevel)
	off := Settings{RetentionMaxAge: &tiering.Limit[time.Duration]{}, RetentionMaxBytes: &tiering.Limit[uint64]{},
		LocalRetentionMaxAge: &tiering.Limit[time.Duration]{}, LocalRetentionMaxBytes: &tiering.Limit[uint64]{}}
	update := func(version uint64, n byte, name string, create bool, c Settings, unset ...string) *UpdatePolicy {
		return &UpdatePolicy{
			Name: name, Create: create, Nonce: nonce(n), ExpectVersion: version, Change: c, Unset: unset,
		}
	}
	return []Command{founding(2), joined(0xa1, 1, 41), joined(0xa2, 1, 42),
		update(1, 1, "cheap", true, every), update(1, 1, "cheap", true, every), update(2, 2, "cheap", true, every),
		update(2, 3, "none", false, every),
		update(2, 4, "forever", true, off), update(3, 5, "", false, Settings{ReplicationFactor: ptr(2)}),
		update(4, 6, "forever", false, Settings{}, "retention_max_age", "acks"), update(4, 7, "cheap", false, off),
		update(5, 8, "cheap", false, off, "colour"),
		update(5, 9, "../x", true, off), update(5, 10, "gone", true, Settings{}),
		&DeletePolicy{Name: "gone", Nonce: nonce(11), ExpectVersion: 5},
		&DeletePolicy{Name: "gone", Nonce: nonce(12), ExpectVersion: 6},
		&DeletePolicy{Name: "gone", Nonce: nonce(12), ExpectVersion: 6},
		&DeletePolicy{Name: "gone", Nonce: nonce(13), ExpectVersion: 7},
		&DeletePolicy{Name: "default", Nonce: nonce(14), ExpectVersion: 7},
	}
}

// goldenTieringCommands is a log of the commands that came with the object tier.
func goldenTieringCommands() []Command {
	claim := func(url string, last, next uint64, token byte) *ClaimBucket {
		return &ClaimBucket{URL: url, Last: claimed(last, 0), Next: claimed(next, token)}
	}
	return []Command{
		claim("s3://b", 0, 1, 0), founding(2), &PauseTiering{Paused: true}, &PauseTiering{Paused: true},
		&PauseTiering{}, &PauseTiering{ExpectVersion: 1},
		claim("s3://b", 0, 1, 0), claim("s3://b", 0, 1, 0), claim("s3://b", 0, 1, 1), claim("dir:/a", 0, 1, 0),
		claim("s3://b", 1, 4, 0), claim("s3://b", 4, 4, 1), claim("", 0, 1, 0),
	}
}

// The log of each released level must produce the same results and snapshot.
func TestGoldenLog(t *testing.T) {
	inv.Covers(t, "INV-M1")
	golden(t, "testdata/level1.golden", goldenCommands())
	golden(t, "testdata/level1-cluster.golden", goldenClusterCommands())
	golden(t, "testdata/level1-policies.golden", goldenPolicyCommands())
	golden(t, "testdata/level1-tiering.golden", goldenTieringCommands())
	golden(t, "testdata/level1-moves.golden", goldenMoveCommands())
	golden(t, "testdata/level5-split.golden", goldenSplitCommands())
	golden(t, "testdata/level6-access.golden", goldenAccessCommands())
	golden(t, "testdata/level7-conditions.golden", goldenConditionCommands())
	golden(t, "testdata/level7-ranges.golden", goldenRangeLimitCommands())
	golden(t, "testdata/level18-credentials.golden", goldenCredentialCommands())
	replayGolden(t, "testdata/level21-acls.golden")
	golden(t, "testdata/level22-deny.golden", goldenACLCommands())
	golden(t, "testdata/level15-groups.golden", goldenGroupGrantCommands())
	golden(t, "testdata/level16-holds.golden", goldenHoldCommands())
	golden(t, "testdata/level23-sealing.golden", goldenSealingCommands())
	golden(t, "testdata/level23-defaults.golden", goldenDefaultCommands())
	golden(t, "testdata/level23-revocations.golden", goldenRevocationCommands())
	golden(t, "testdata/level24-signouts.golden", goldenSignOutCommands())
	golden(t, "testdata/level24-rawbytes.golden", []Command{
		foundAt(24, 1), &AdoptRawBytesTime{Time: 5}, &AdoptRawBytesTime{Time: 6},
	})
}

// golden checks a frozen log: the encoder must still write its commands, and its bytes must still
// have their results. With -rewrite, it writes the log of a level that is not released.
func golden(t *testing.T, path string, commands []Command) {
	t.Helper()
	level, _ := strconv.Atoi(regexp.MustCompile(`\d+`).FindString(path))
	if *rewrite && storage.Level(level) > storage.FloorLevel {
		writeGolden(t, path, level, commands)
	}
	entries := replayGolden(t, path)
	if len(entries) != len(commands) {
		t.Fatalf("%s has %d entries, want %d", path, len(entries), len(commands))
	}
	for i, c := range commands {
		// A release chose the lowest level that the command needed.
		var header intrav1.RootCommand
		if err := proto.Unmarshal(entries[i], &header); err != nil {
			t.Fatal(err)
		}
		if got := encodeAt(t, storage.Level(header.GetLevel()), c); !bytes.Equal(got, entries[i]) {
			t.Errorf("%s: command %d is encoded as %x, want %x", path, i, got, entries[i])
		}
	}
}

func encodeAt(t tester, level storage.Level, cmd Command) []byte {
	t.Helper()
	p := &intrav1.RootCommand{Level: uint32(level)}
	cmd.encodeTo(p)
	entry, err := deterministic.Marshal(p)
	if err != nil {
		t.Fatalf("encode %T: %v", cmd, err)
	}
	return entry
}

func writeGolden(t *testing.T, path string, level int, commands []Command) {
	t.Helper()
	var b strings.Builder
	fmt.Fprintf(&b, "# level %d: per entry its bytes in hex and the answer; then the snapshot. Frozen.\n", level)
	m := New(storage.CurrentLevel)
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

// replayGolden checks the answers and the snapshot of a log from its file alone, and returns its
// entries.
func replayGolden(t *testing.T, path string) (entries [][]byte) {
	t.Helper()
	golden, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	m := New(storage.CurrentLevel)
	var answer []byte
	for i, l := range strings.Split(string(golden), "\n") {
		kind, text, _ := strings.Cut(strings.TrimSpace(l), " ")
		raw, _ := hex.DecodeString(text)
		switch {
		case kind == "entry":
			r, err := m.Apply(raw)
			if err != nil {
				t.Fatalf("line %d: %v", i+1, err)
			}
			answer = r.Encode()
			entries = append(entries, raw)
		case strings.HasPrefix(kind, "*"):
			if _, want, _ := strings.Cut(l, "-> "); hex.EncodeToString(answer) != want {
				t.Fatalf("line %d: answer %x, want %s", i+1, answer, want)
			}
		case kind == "snapshot":
			again := New(storage.CurrentLevel)
			if err := again.Restore(bytes.NewReader(raw)); err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(raw, snapshot(t, m)) || !bytes.Equal(raw, snapshot(t, again)) {
				t.Fatal("replayed or restored, the snapshot is another")
			}
		}
	}
	return entries
}
