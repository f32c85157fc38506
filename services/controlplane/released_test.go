package controlplane

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// replayable is the common interface of both state machines.
type replayable interface {
	apply(entry []byte) (answer []byte, ok bool, err error)
	snapshot(io.Writer) error
	Restore(io.Reader) error
}

type rootMachine struct{ *root.Machine }

func (m rootMachine) apply(entry []byte) ([]byte, bool, error) {
	r, err := m.Apply(entry)
	r.Detail = "" // not compared
	return r.Encode(), r.Outcome == root.OutcomeOK && !r.Already, err
}
func (m rootMachine) snapshot(w io.Writer) error { return m.Snapshot().Write(w) }

type vnodeMachine struct{ *metadata.Machine }

func (m vnodeMachine) apply(entry []byte) ([]byte, bool, error) {
	r, err := m.Apply(entry)
	r.Detail = ""
	return r.Encode(), r.Outcome == metadata.OutcomeOK && !r.Already, err
}
func (m vnodeMachine) snapshot(w io.Writer) error { return m.View().WriteSnapshot(w) }

func TestReleasedLogsReplayIdentically(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-O8", "INV-M1", "INV-M17")
	for name, c := range map[string]struct {
		fresh   func() replayable
		command proto.Message
		without []protoreflect.Name // commands that the build did not have, or that changed nothing there
	}{
		"0.1.0-root": {func() replayable {
			return rootMachine{root.New(storage.CurrentLevel)}
		}, &intrav1.RootCommand{},
			[]protoreflect.Name{"set_level", "give_up_brokers", "start_split", "cancel_split", "finish_split",
				"change_access", "set_sealing_key", "restore_users", "raise_factor", "adopt_raw_bytes_time"}},
		"0.1.0-metadata": {func() replayable {
			return vnodeMachine{metadata.New(storage.CurrentLevel)}
		}, &intrav1.MetadataCommand{},
			[]protoreflect.Name{"adopt_level", "replace_ranges", "change_groups", "expire_groups", "fold", "unfold",
				"give_arc", "take_arc", "drop_arc", "set_key_runs", "compact", "put_kafka_group",
				"put_transaction", "expire_transactions", "store_positions", "edit_schemas", "trim_range",
				"add_time_marks", "promote_mirror", "purge_topic", "add_misfits", "end_drain", "set_min_ranges",
				"end_adoption", "tear_topic"}},
	} {
		t.Run(name, func(t *testing.T) {
			applied := replayReleased(t, "testdata/"+name+".gz", c.fresh, c.command)
			bodies := c.command.ProtoReflect().Descriptor().Oneofs().ByName("body").Fields()
			for i := range bodies.Len() {
				if n := bodies.Get(i).Name(); applied[n] == 0 && !slices.Contains(c.without, n) {
					t.Errorf("no %s in the log had an effect", n)
				}
			}
		})
	}
}

// replayReleased replays one file and counts the commands that had an effect.
func replayReleased(
	t *testing.T, path string, fresh func() replayable, command proto.Message,
) map[protoreflect.Name]int {
	t.Helper()
	f, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	applied := map[protoreflect.Name]int{}
	var machines []replayable // the first has applied all since the beginning, each other one began with a snapshot
	lines := bufio.NewScanner(z)
	lines.Buffer(nil, 16<<20)
	n := 0
	for ; lines.Scan(); n++ {
		words := strings.Fields(lines.Text())
		if words[0] == "begin" {
			machines = []replayable{fresh()}
			continue
		}
		bytesOf, err := hex.DecodeString(words[1])
		if err != nil {
			t.Fatalf("line %d: %v", n+1, err)
		}
		if words[0] == "snapshot" {
			m := fresh()
			if err := m.Restore(bytes.NewReader(bytesOf)); err != nil {
				t.Fatalf("line %d: its snapshot does not restore: %v", n+1, err)
			}
			machines = append(machines, m)
		}
		for i, m := range machines {
			if words[0] == "entry" {
				answer, ok, err := m.apply(bytesOf)
				if err != nil || fmt.Sprintf("%016x", xxhash.Sum64(answer)) != words[2] {
					t.Fatalf("line %d, machine %d: another answer than the build gave: %x, %v", n+1, i, answer, err)
				}
				if ok && i == 0 {
					applied[bodyOf(t, command, bytesOf)]++
				}
			}
			var state bytes.Buffer
			if err := m.snapshot(&state); err != nil {
				t.Fatal(err)
			}
			if (words[0] == "entry" && fmt.Sprintf("%016x", xxhash.Sum64(state.Bytes())) != words[3]) ||
				(words[0] == "snapshot" && !bytes.Equal(state.Bytes(), bytesOf)) {
				t.Fatalf("line %d, machine %d: another state than the build had", n+1, i)
			}
		}
	}
	if err := lines.Err(); err != nil || n < 800 {
		t.Fatalf("%d lines, %v", n, err)
	}
	return applied
}

// bodyOf is the name of the command in a log entry.
func bodyOf(t *testing.T, command proto.Message, entry []byte) protoreflect.Name {
	t.Helper()
	p := proto.Clone(command)
	if err := proto.Unmarshal(entry, p); err != nil {
		t.Fatal(err)
	}
	m := p.ProtoReflect()
	return m.WhichOneof(m.Descriptor().Oneofs().ByName("body")).Name()
}
