package manifest

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func placeAt(name string, o storage.Offset) GroupPosition {
	f := frontier.Frontier{Topic: theTopic, Positions: []frontier.Position{{Range: rid(7, 9), Offset: o}}}
	return GroupPosition{Group: Group{Name: name, Generation: 3, Frontier: f}, Committed: 99}
}

func sampleGroups(version uint64) *Groups {
	return &Groups{
		Cluster: theCluster, Topic: theTopic, Version: version,
		Groups: []GroupPosition{placeAt("a", 5), placeAt("b", 6)},
	}
}

// Released backups must stay readable, and corruption must be detected.
func TestFrozenGroups(t *testing.T) {
	file := frozen(t, "groups-v1", sampleGroups(4))
	got, err := DecodeGroups(file)
	if err != nil || cmp.Diff(sampleGroups(4), got) != "" {
		t.Fatalf("got %v, %s; want no difference", err, cmp.Diff(sampleGroups(4), got))
	}
	if string(encode(t, got)) != string(file) {
		t.Error("the same places are written in other bytes than they were")
	}
	for i := range file {
		file[i] ^= 1
		if _, err := DecodeGroups(file); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatalf("byte %d flipped: %v", i, err)
		}
		file[i] ^= 1
	}
	for name, spoil := range map[string]func(*Groups){
		"order":     func(g *Groups) { g.Groups[1].Name = "a" },
		"no name":   func(g *Groups) { g.Groups[0].Name = "" },
		"no topic":  func(g *Groups) { g.Topic = storage.TopicUID{} },
		"half":      func(g *Groups) { g.Groups[0].Frontier.Positions[0].Slice.Depth = 1 },
		"elsewhere": func(g *Groups) { g.Groups[0].Frontier.Topic[0]++ },
	} {
		g := sampleGroups(4)
		spoil(g)
		if g.Check() == nil {
			t.Errorf("%s: it may be written", name)
		}
	}
	r := sampleGroups(4).Ref()
	if back, err := ParseKey(theCluster, r.Key()); err != nil || back != r {
		t.Errorf("%s is read as %+v, %v", r.Key(), back, err)
	}
}

func TestCorruptGroupBackupFallsBack(t *testing.T) {
	b := memstore.New(memstore.Config{})
	if _, _, err := NewestGroups(t.Context(), b, theCluster, theTopic); !errors.Is(err, objectstore.ErrNotFound) {
		t.Fatal(err)
	}
	mustWrite(t, b, sampleGroups(4), sampleGroups(5))
	if g, note, err := NewestGroups(t.Context(), b, theCluster, theTopic); err != nil || note != "" || g.Version != 5 {
		t.Fatal(g, note, err)
	}
	b.Damage(sampleGroups(5).Ref().Key(), 40)
	if g, note, err := NewestGroups(t.Context(), b, theCluster, theTopic); err != nil || note == "" || g.Version != 4 {
		t.Fatal(g, note, err)
	}
}

// Two coordinators are delayed between reading the groups and writing them.
func TestDelayedWriterCannotRegressGroups(t *testing.T) {
	inv.Covers(t, "INV-G8")
	rapid.Check(t, func(t *rapid.T) {
		b := memstore.New(memstore.Config{})
		now, done := storage.Offset(0), storage.Offset(0)
		var last [2]uint64
		var write func(depth int)
		write = func(depth int) {
			who, mine := rapid.IntRange(0, 1).Draw(t, "who"), storage.Offset(0)
			version, err := WriteGroups(t.Context(), b, theCluster, theTopic, last[who],
				func() ([]GroupPosition, error) {
					now++
					mine = now
					for range rapid.IntRange(0, 3-depth).Draw(t, "meanwhile") {
						write(depth + 1)
					}
					return []GroupPosition{placeAt("a", mine)}, nil
				})
			last[who] = version
			if errors.Is(err, storage.ErrConflict) {
				last[who] = 0
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			done = max(done, mine)
			g, _, err := NewestGroups(t.Context(), b, theCluster, theTopic)
			if err != nil || g.Groups[0].Frontier.Positions[0].Offset != done {
				t.Fatalf("the bucket says %+v, %v, and %d was written", g, err, done)
			}
		}
		for range rapid.IntRange(1, 5).Draw(t, "writes") {
			write(0)
		}
	})
}

// TestAnyNumberOfGroups crosses both limits of a version 1 file.
func TestAnyNumberOfGroups(t *testing.T) {
	for _, c := range []struct {
		groups  int
		depth   uint8
		chunked bool
	}{{MaxGroups, 0, false}, {MaxGroups + 1, 0, true}, {100_000, 0, true}, {520, 11, true}} {
		at := placeAt("", 5)
		at.Frontier.Positions = nil
		for i := range uint32(1) << c.depth {
			p := frontier.Position{Range: rid(7, i), Slice: storage.Slice{Prefix: i, Depth: c.depth}, Offset: 5}
			at.Frontier.Positions = append(at.Frontier.Positions, p)
		}
		want := &Groups{Cluster: theCluster, Topic: theTopic, Version: 1}
		for i := range c.groups {
			at.Name = fmt.Sprintf("pod-%06d", i)
			want.Groups = append(want.Groups, at)
		}
		file := encode(t, want)
		got, err := DecodeGroups(file)
		if err != nil || isChunked(file) != c.chunked {
			t.Fatalf("%+v: chunked %v, %v", c, isChunked(file), err)
		}
		if !slices.EqualFunc(got.Groups, want.Groups, func(a, b GroupPosition) bool {
			return a.Name == b.Name && slices.Equal(a.Frontier.Positions, b.Frontier.Positions)
		}) {
			t.Errorf("%+v: the decoded groups differ", c)
		}
	}
}

func TestMalformedChunks(t *testing.T) {
	wrap := func(chunks ...[]byte) []byte {
		return finishFile(append(make([]byte, headBytes), slices.Concat(chunks...)...), chunkedVersion, kindGroups)
	}
	one := encode(t, sampleGroups(4))
	if _, err := DecodeGroups(wrap(one)); err != nil {
		t.Fatal(err)
	}
	for name, file := range map[string][]byte{
		"no chunk": wrap(), "short head": wrap(one, one[:9]), "short chunk": wrap(one[:40]),
		"duplicate groups": wrap(one, one), "truncated": wrap(one)[:len(one)],
		"mixed versions": wrap(one, encode(t, &Groups{Cluster: theCluster, Topic: theTopic, Version: 5})),
	} {
		if _, err := DecodeGroups(file); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", name, err)
		}
	}
}
