package manifest

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// freeze writes fixtures that do not exist yet. One that exists is never written again: it is what
// some bucket holds.
var freeze = flag.Bool("freeze", false, "write missing fixtures")

var (
	theCluster = storage.ClusterID{0xc1, 2, 3}
	theTopic   = storage.TopicUID{0xaa, 7}
)

func rid(timeline storage.Timeline, seq uint32) storage.RangeID {
	return storage.RangeID{Topic: theTopic, Timeline: timeline, Seq: seq}
}

// sampleTopic has everything that a manifest can have: a stub that was split, a merge, a range on a
// later timeline, a loss, an abandoned and an open segment, one that is deleted and not forgotten,
// objects of its own and of another cluster, labels, and two groups.
func sampleTopic() *Topic {
	low, high := storage.Slice{}.Halves()
	const later = storage.Timeline(0xfeedbeef)
	own := func(bytes uint64) *Object {
		return &Object{
			Attempt: 2, Bytes: bytes, Bucket: "s3://logs/prod?region=eu-central-1", Time: 1_700_000_000_000_000_500,
		}
	}
	foreign := &Object{
		Attempt: 9, Bytes: 600, Bucket: "dir:/old", Time: 5,
		Origin: Origin{storage.ClusterID{0xee}, storage.TopicUID{0xdd}},
	}
	const ms = storage.Time(1_000_000)
	return &Topic{
		Cluster: theCluster, UID: theTopic, Name: "orders.v2", MetaVersion: 4711, State: TopicActive,
		CreateTime: 1_700_000_000_000_000_000,
		Labels:     map[string]string{"team": "payments", "env": "prod", "empty": ""}, DeletionProtection: true,
		InitialRanges: 1, Policy: "cheap",
		Ranges: []Range{
			{ID: rid(0, 0), State: RangeStub, Start: 40, SealedEnd: 40, NextSegment: 3},
			{
				ID: rid(0, 1), Slice: low, State: RangeSealed, Parents: []Parent{{rid(0, 0), storage.Slice{}, 40}},
				Start: 10, SealedEnd: 30, NextSegment: 5, Segments: []Segment{
					{
						Seq: 0, State: SegmentSealed, Base: 0, End: 10, Bytes: 500, Digest: 0x1111, SealTime: 6 * ms,
						Attempt: 2, Object: own(700),
					},
					{
						Seq: 1, State: SegmentSealed, Base: 10, End: 20, Bytes: 500, Digest: 0x2222, SealTime: 7 * ms,
						Attempt: 3, Object: own(701),
					},
					{Seq: 3, State: SegmentAbandoned, Base: 20, End: 20, SealTime: 8 * ms},
					{
						Seq: 4, State: SegmentSealed, Base: 20, End: 30, Bytes: 800, Digest: 0x3333, SealTime: 9 * ms,
						Attempt: 2, Object: own(400), Loss: &Loss{From: 23, Bytes: 300, Digest: 0x3334, Time: 10 * ms},
					},
				},
			},
			{
				ID: rid(0, 2), Slice: high, State: RangeSealed, Parents: []Parent{{rid(0, 0), storage.Slice{}, 40}},
				Start: 0, SealedEnd: 1<<40 + 5, NextSegment: 1, Segments: []Segment{
					{
						Seq: 0, State: SegmentSealed, Base: 0, End: 1<<40 + 5, Bytes: 500, Digest: 0x4444,
						SealTime: 11 * ms, Object: foreign,
						Loss: &Loss{From: 5, Bytes: 500, Digest: 0x4444, Time: 11 * ms, CountUnknown: true},
					},
				},
			},
			{
				ID: rid(0, 3), State: RangeSealed,
				Parents: []Parent{{rid(0, 1), low, 30}, {rid(0, 2), high, 1<<40 + 5}}, SealedEnd: 7, NextSegment: 1,
				Segments: []Segment{
					{
						Seq: 0, State: SegmentSealed, Base: 0, End: 7, Bytes: 90, Digest: 0x5555, SealTime: 12 * ms,
						Attempt: 1,
					},
				},
			},
			{
				ID: rid(later, 0), Slice: low, State: RangeActive, Parents: []Parent{{rid(0, 3), storage.Slice{}, 7}},
				SealedEnd: 3, NextSegment: 2, Segments: []Segment{
					{Seq: 0, State: SegmentSealed, Base: 0, End: 3, Bytes: 91, Digest: 0x6666, SealTime: 13 * ms},
					{Seq: 1, State: SegmentOpen, Base: 3, End: 3},
				},
			},
			{ID: rid(later, 1), Slice: high, State: RangeSealing, Parents: []Parent{{rid(0, 3), storage.Slice{}, 7}}},
		},
		Groups: []Group{
			{
				Name: "audit", Generation: 3, Frontier: frontier.Frontier{
					Topic: theTopic, Positions: []frontier.Position{{Range: rid(0, 0), Offset: 12}},
				},
			},
			{
				Name: "billing", Generation: 1 << 33,
				Frontier: frontier.Frontier{Topic: theTopic, Rotation: 1, Positions: []frontier.Position{
					{Range: rid(later, 0), Slice: low, Offset: 9}, {Range: rid(0, 3), Slice: high, Offset: 7}}},
			},
		},
	}
}

func sampleCluster() *Cluster {
	return &Cluster{Cluster: theCluster, Version: 12, Level: 1, Policies: []Policy{
		{
			Name: "cheap", Version: 4, Settings: []Setting{
				{Key: "bucket", Text: "s3://logs/prod?region=eu-central-1"},
				{Key: "local_retention_max_bytes", Text: "0"},
				{Key: "retention_max_age", Off: true},
				{Key: "spread_by", Text: ""},
			},
		},
		{Name: "default", Version: 1},
	}}
}

func encode(t testing.TB, m Manifest) []byte {
	t.Helper()
	b, err := m.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func frozen(t *testing.T, name string, m Manifest) []byte {
	t.Helper()
	name = "testdata/" + name + ".hex"
	if _, err := os.Stat(name); *freeze && os.IsNotExist(err) {
		var b strings.Builder
		for line := range bytesLines(encode(t, m)) {
			fmt.Fprintln(&b, hex.EncodeToString(line))
		}
		if err := os.MkdirAll("testdata", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	out, err := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func bytesLines(b []byte) func(func([]byte) bool) {
	return func(yield func([]byte) bool) {
		for i := 0; i < len(b); i += 32 {
			if !yield(b[i:min(i+32, len(b))]) {
				return
			}
		}
	}
}

// Manifests of version 0.1.0 must decode and encode unchanged.
func TestFrozen(t *testing.T) {
	topic := frozen(t, "topic-v1", sampleTopic())
	got, err := DecodeTopic(topic)
	if err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(sampleTopic(), got); d != "" {
		t.Errorf("topic (-meant +read):\n%s", d)
	}
	cluster := frozen(t, "cluster-v1", sampleCluster())
	c, err := DecodeCluster(cluster)
	if err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(sampleCluster(), c); d != "" {
		t.Errorf("cluster (-meant +read):\n%s", d)
	}
	if !bytes.Equal(topic, encode(t, sampleTopic())) || !bytes.Equal(cluster, encode(t, sampleCluster())) {
		t.Error("the same state is written in other bytes than it was")
	}
	// Of the version before groups existed: no section at all.
	none := sampleTopic()
	none.Groups = nil
	got, err = DecodeTopic(frozen(t, "topic-v1-no-groups", none))
	if err != nil || got.Groups != nil || cmp.Diff(none, got) != "" {
		t.Errorf("without groups: %v, %v", got, err)
	}
}

func TestFrozenCompaction(t *testing.T) {
	const pass = compaction.FirstAttempt + 1
	want := sampleTopic()
	want.Compaction = compaction.Topic{Attempt: pass + 1, Finished: pass, FinishTime: 9, Erasures: []compaction.Erasure{
		{ID: 1, Rewritten: true, CompleteTime: 8, Remains: compaction.Remains{KeptObjects: 2, UnreachedBuckets: 1}},
		{ID: 2, Key: compaction.DigestOf([]byte("k")), RangeSeq: 1, Marker: 21, RequestTime: 7},
	}}
	r := &want.Ranges[1]
	r.Compaction = compaction.Range{
		Clean: 20, Wanted: 30,
		Aging: compaction.Mark{Before: 18, Pass: pass, Time: 9}, Purged: compaction.Mark{Before: 12, Pass: pass - 1},
	}
	s := &r.Segments[1]
	s.Compacted, s.Attempt, s.Object.Attempt = &compaction.Segment{Last: 2, Pass: pass, Records: 4}, pass, pass
	for _, name := range []string{"topic-v3", "topic-v5-replaced"} {
		file := frozen(t, name, want)
		if got, err := DecodeTopic(file); err != nil || !cmp.Equal(want, got) || !bytes.Equal(file, encode(t, got)) {
			t.Fatalf("%s: got %v, %s; want no difference, and the same bytes again", name, err, cmp.Diff(want, got))
		}
		s.Compacted.ReplacedBytes = 70
	}
}

func TestPartitionedTopicIsFrozen(t *testing.T) {
	want := sampleTopic()
	want.Groups, want.Ranges, want.Partitions = nil, nil, partition.Topic{Count: 3, Epoch: 2, Floor: 70}
	for i := range int32(3) {
		want.Ranges = append(want.Ranges, Range{
			ID: rid(0, uint32(i)), Slice: partition.SliceOf(i, 3), State: RangeActive,
			Partition: partition.Range{Pinned: true, Number: i, Base: 90},
		})
	}
	file := frozen(t, "topic-v4", want)
	if got, err := DecodeTopic(file); err != nil || !cmp.Equal(want, got) || !bytes.Equal(file, encode(t, got)) {
		t.Fatalf("got %v, %s; want no difference, and the same bytes again", err, cmp.Diff(want, got))
	}
	for _, want.Partitions.Count = range []int{2, 4} {
		if want.Check() == nil {
			t.Errorf("three ranges pass for %d partitions", want.Partitions.Count)
		}
	}
}

func TestOverridesAreFrozen(t *testing.T) {
	want := sampleTopic()
	want.Overrides = override.Set{
		Cleanup: override.Compact, Millis: override.Limit{IsSet: true, Value: -1}, Bytes: override.Limit{IsSet: true},
		FormerPartitions: 3,
	}
	file := frozen(t, "topic-v4-overrides", want)
	got, err := DecodeTopic(file)
	if err != nil || got.Overrides != want.Overrides || file[8] != partitionedVersion ||
		!bytes.Equal(file, encode(t, got)) {
		t.Fatalf("version %d, %v, %s", file[8], err, cmp.Diff(want, got))
	}
}

func TestDecodeDetectsEveryBitFlip(t *testing.T) {
	file := encode(t, sampleTopic())
	for i := range file {
		for bit := range 8 {
			bad := bytes.Clone(file)
			bad[i] ^= 1 << bit
			if _, err := DecodeTopic(bad); !errors.Is(err, storage.ErrCorrupt) ||
				errors.Is(err, storage.ErrNewerFormat) {
				t.Fatalf("byte %d bit %d: %v", i, bit, err)
			}
		}
		if _, err := DecodeTopic(file[:i]); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatalf("the first %d bytes: %v", i, err)
		}
	}
	if _, err := DecodeTopic(encode(t, sampleCluster())); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("a cluster's manifest is read as a topic's: %v", err)
	}
	if _, err := DecodeTopic(make([]byte, 4096)); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("zeros: %v", err)
	}
}

// resealed makes a file of a body, with a right CRC.
func resealed(version uint16, body []byte) []byte {
	b := make([]byte, headBytes)
	binary.LittleEndian.PutUint64(b, magic)
	binary.LittleEndian.PutUint16(b[8:], version)
	binary.LittleEndian.PutUint16(b[10:], kindTopic)
	binary.LittleEndian.PutUint32(b[12:], uint32(headBytes+len(body)+4))
	b = slices.Concat(b, body)
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// TestNewerIsRefused: a newer file, a newer section of groups, and a field that this build does not
// know.
func TestNewerIsRefused(t *testing.T) {
	file := encode(t, sampleTopic())
	body := file[headBytes : len(file)-4]
	if _, err := DecodeTopic(resealed(1, body)); err != nil {
		t.Fatal(err)
	}
	if _, err := DecodeTopic(resealed(newestTopicVersion+1, body)); !errors.Is(err, storage.ErrNewerFormat) {
		t.Errorf("a newer file: %v", err)
	}
	none := sampleTopic()
	none.Groups = nil
	file = encode(t, none)
	section := protowire.AppendTag(nil, 1, protowire.VarintType)
	section = protowire.AppendVarint(section, groupsVersion+1)
	body = protowire.AppendTag(bytes.Clone(file[headBytes:len(file)-4]), 14, protowire.BytesType)
	body = protowire.AppendBytes(body, section)
	if _, err := DecodeTopic(resealed(1, body)); !errors.Is(err, storage.ErrNewerFormat) {
		t.Errorf("a newer section: %v", err)
	}
	body = protowire.AppendTag(bytes.Clone(file[headBytes:len(file)-4]), 99, protowire.VarintType)
	body = protowire.AppendVarint(body, 1)
	if _, err := DecodeTopic(resealed(1, body)); !errors.Is(err, storage.ErrCorrupt) {
		t.Errorf("an unknown field: %v", err)
	}
}

// TestManySmallPartsTakeNoMemory: a body of millions of empty messages is refused before any of
// them is made.
func TestManySmallPartsTakeNoMemory(t *testing.T) {
	inner := bytes.Repeat([]byte{10<<3 | 2, 0}, 3<<20) // segments of nothing
	body := protowire.AppendTag(nil, 13, protowire.BytesType)
	file := resealed(1, protowire.AppendBytes(body, inner))
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := DecodeTopic(file)
	runtime.ReadMemStats(&after)
	if took := after.TotalAlloc - before.TotalAlloc; !errors.Is(err, storage.ErrCorrupt) || took > 1<<20 {
		t.Errorf("refusing took %d bytes: %v", took, err)
	}
}

func TestCheckRejectsInconsistentTopics(t *testing.T) {
	inv.Covers(t, "INV-C6")
	low, high := storage.Slice{}.Halves()
	for what, change := range map[string]func(*Topic){
		"no version":                 func(m *Topic) { m.MetaVersion = 0 },
		"no name":                    func(m *Topic) { m.Name = "" },
		"no ranges":                  func(m *Topic) { m.Ranges, m.Groups = nil, nil },
		"a position without owner":   func(m *Topic) { m.Ranges[5].State = RangeStub },
		"a position with two owners": func(m *Topic) { m.Ranges[3].State = RangeActive },
		"two first ranges":           func(m *Topic) { m.Ranges[5].Parents = nil },
		"children with a hole":       func(m *Topic) { m.Ranges[2].Slice, m.Ranges[3].Parents[1].Slice = low, low },
		"a parent that is not there": func(m *Topic) { m.Ranges[4].Parents[0].Range.Seq = 77 },
		"a parent's other end":       func(m *Topic) { m.Ranges[4].Parents[0].End = 6 },
		"a parent's other slice":     func(m *Topic) { m.Ranges[4].Parents[0].Slice = low },
		"its own ancestor": func(m *Topic) {
			m.Ranges[0].Parents = []Parent{{rid(0, 3), storage.Slice{}, 7}}
		},
		"the parent twice":            func(m *Topic) { m.Ranges[3].Parents[1] = m.Ranges[3].Parents[0] },
		"ranges out of order":         func(m *Topic) { m.Ranges[1], m.Ranges[2] = m.Ranges[2], m.Ranges[1] },
		"a range of another topic":    func(m *Topic) { m.Ranges[1].ID.Topic[0]++ },
		"a gap between segments":      func(m *Topic) { m.Ranges[1].Segments[1].End = 19 },
		"a start inside a segment":    func(m *Topic) { m.Ranges[1].Start = 11 },
		"a start beyond the end":      func(m *Topic) { m.Ranges[1].Start = 31 },
		"a start before the first":    func(m *Topic) { m.Ranges[1].Segments = m.Ranges[1].Segments[2:] },
		"a stub with a segment":       func(m *Topic) { m.Ranges[1].State = RangeStub },
		"an open one in the middle":   func(m *Topic) { m.Ranges[4].Segments[0].State = SegmentOpen },
		"a seq twice":                 func(m *Topic) { m.Ranges[1].Segments[1].Seq = 0 },
		"a seq that was not given":    func(m *Topic) { m.Ranges[1].NextSegment = 4 },
		"an empty sealed one":         func(m *Topic) { m.Ranges[1].Segments[2].State = SegmentSealed },
		"data without bytes":          func(m *Topic) { m.Ranges[1].Segments[1].Bytes = 0 },
		"an object without a footer":  func(m *Topic) { m.Ranges[1].Segments[1].Object.Bytes = 500 },
		"an object of no attempt":     func(m *Topic) { m.Ranges[1].Segments[1].Object.Attempt = 0 },
		"an object of a later upload": func(m *Topic) { m.Ranges[1].Segments[1].Object.Attempt = 4 },
		"an object nowhere":           func(m *Topic) { m.Ranges[1].Segments[1].Object.Bucket = "" },
		"credentials": func(m *Topic) {
			m.Ranges[1].Segments[1].Object.Bucket = "minio://me:secret@host/b"
		},
		"half an origin": func(m *Topic) {
			m.Ranges[2].Segments[0].Object.Origin.Topic = storage.TopicUID{}
		},
		"a loss beyond the end":      func(m *Topic) { m.Ranges[1].Segments[3].Loss.From = 31 },
		"a loss before the base":     func(m *Topic) { m.Ranges[1].Segments[3].Loss.From = 19 },
		"an object of nothing":       func(m *Topic) { m.Ranges[1].Segments[3].Loss.From = 20 },
		"a group without a name":     func(m *Topic) { m.Groups[0].Name = "" },
		"a group twice":              func(m *Topic) { m.Groups[1].Name = "audit" },
		"a group beyond an end":      func(m *Topic) { m.Groups[0].Frontier.Positions[0].Offset = 41 },
		"a group of half a keyspace": func(m *Topic) { m.Groups[0].Frontier.Positions[0].Slice = high },
		"a group in no range":        func(m *Topic) { m.Groups[0].Frontier.Positions[0].Range.Seq = 9 },
	} {
		m := sampleTopic()
		change(m)
		if _, err := m.Encode(); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", what, err)
		}
	}
	for what, change := range map[string]func(*Cluster){
		"no version":      func(c *Cluster) { c.Version = 0 },
		"policies":        func(c *Cluster) { c.Policies[0].Name = "z" },
		"settings":        func(c *Cluster) { c.Policies[0].Settings[0].Key = "z" },
		"off and a value": func(c *Cluster) { c.Policies[0].Settings[2].Text = "0" },
		"credentials":     func(c *Cluster) { c.Policies[0].Settings[0].Text = "s3://key:secret@bucket" },
	} {
		c := sampleCluster()
		change(c)
		if _, err := c.Encode(); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("cluster, %s: %v", what, err)
		}
	}
}

// Released versions would report the unknown field as corruption, and restore without the policies.
func TestBuiltInFactorHasItsOwnVersion(t *testing.T) {
	c := sampleCluster()
	c.BuiltInFactor = 3
	file := encode(t, c)
	got, err := DecodeCluster(file)
	if version := binary.LittleEndian.Uint16(file[8:]); err != nil || got.BuiltInFactor != 3 || version != 4 {
		t.Errorf("got %+v in version %d, %v; want the factor 3 in version 4", got, version, err)
	}
}

// TestUnsetOffAndZeroStayApart through writing and reading.
func TestUnsetOffAndZeroStayApart(t *testing.T) {
	inv.Covers(t, "INV-O1")
	c, err := DecodeCluster(encode(t, sampleCluster()))
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]Setting{}
	for _, s := range c.Policies[0].Settings {
		got[s.Key] = s
	}
	_, unset := got["retention_max_bytes"]
	if unset || !got["retention_max_age"].Off || got["local_retention_max_bytes"] != (Setting{
		Key: "local_retention_max_bytes", Text: "0",
	}) || got["spread_by"].Off {
		t.Errorf("got %+v, want unset, off and 0 to stay distinct", got)
	}
}

// A topic at the segment limit must fit in a manifest with a wide margin.
func TestSegmentEntrySizeIsBounded(t *testing.T) {
	const n = 100_000
	m := &Topic{Cluster: theCluster, UID: theTopic, Name: "t", MetaVersion: 1, State: TopicActive, InitialRanges: 1}
	r := Range{ID: rid(0, 0), State: RangeActive, SealedEnd: n * 1000, NextSegment: n}
	for i := range uint64(n) {
		r.Segments = append(r.Segments, Segment{
			Seq: uint32(i), State: SegmentSealed, Base: storage.Offset(i * 1000), End: storage.End((i + 1) * 1000),
			Bytes: 256 << 20, Digest: storage.Digest(i * 0x9e3779b97f4a7c15),
			SealTime: storage.Time(1_700_000_000_000_000_000 + i), Attempt: 1,
			Object: &Object{
				Attempt: 1, Bytes: 257 << 20, Bucket: "s3://a-bucket-with-a-name/and/a/prefix?region=eu-central-1",
				Time: 1_700_000_000_000_000_000,
			},
		})
	}
	m.Ranges = []Range{r}
	file := encode(t, m)
	if per := len(file) / n; per > 80 {
		t.Errorf("%d bytes for each segment", per)
	}
	if back, err := DecodeTopic(file); err != nil || len(back.Ranges[0].Segments) != n {
		t.Errorf("got %v, want %d segments", err, n)
	}
}

func FuzzDecodeTopic(f *testing.F) {
	file := encode(f, sampleTopic())
	f.Add(file[headBytes : len(file)-4])
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, body []byte) {
		m, err := DecodeTopic(resealed(1, body)) // with a right CRC: else nothing is reached
		if err != nil {
			if !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrNewerFormat) {
				t.Fatal(err)
			}
			return
		}
		again, err := DecodeTopic(encode(t, m))
		if err != nil || cmp.Diff(m, again) != "" {
			t.Fatalf("%+v is written and reads as %+v, %v", m, again, err)
		}
	})
}

func FuzzDecodeCluster(f *testing.F) {
	file := encode(f, sampleCluster())
	f.Add(file)
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) > headBytes+4 {
			binary.LittleEndian.PutUint32(b[12:], uint32(len(b)))
			binary.LittleEndian.PutUint32(b[len(b)-4:], crc32.Checksum(b[:len(b)-4], castagnoli))
		}
		c, err := DecodeCluster(b)
		if err != nil {
			return
		}
		if again, err := DecodeCluster(encode(t, c)); err != nil || cmp.Diff(c, again) != "" {
			t.Fatalf("%+v is written and reads as %+v, %v", c, again, err)
		}
	})
}
