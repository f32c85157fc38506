package upgrade

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering"
)

// version2Object is a segment object with every flag and kind of batch version 2.
type version2Object struct {
	t     *testing.T
	file  []byte
	tally segment.Summary
	want  string // a pattern for what testdata/reader prints
}

func (o *version2Object) check(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

func (o *version2Object) add(data []byte, err error) {
	o.check(err)
	var d batch.Decoder
	h, err := d.Open(data)
	o.check(err)
	o.check(o.tally.Add(&h, data))
	o.file = append(o.file, data...)
	for r := (batch.Record{}); d.Next(&r); {
		id := d.ID(&r)
		if h.Kind == batch.KindSparse {
			id = ".+"
		}
		o.want += fmt.Sprintf("%s=%s %d %d %s\n", r.Key, r.Value, len(r.Headers), d.AppendTime(), id)
	}
}

func (o *version2Object) fill(now storage.Time) {
	k := []byte("k")
	records := []batch.Record{
		{Key: k, Value: []byte("v"), Headers: []batch.RecordHeader{{Key: k, Null: true}}},
		{Key: k, Tombstone: true}, {Key: k, Tombstone: true, Erase: true},
	}
	for _, options := range []batch.Options{{}, {Producer: storage.ProducerID{1}, Kafka: true, Pinned: true}} {
		var b batch.Builder
		for _, r := range records {
			o.check(b.Add(&r, 0))
		}
		data, err := b.Build(nil, options)
		batch.Stamp(data, o.tally.End.Next(), now, storage.Slice{})
		o.add(data, err)
	}
	o.add(batch.Lost(o.tally.End.Next(), batch.MaxSpan, now, batch.HeaderSize+1), nil)
	for _, kept := range [][]batch.Record{records, nil, records[:1], nil} {
		var b batch.SparseBuilder
		base := o.tally.End.Next()
		for i, r := range kept {
			now++
			o.check(b.Add(&r, base+1<<(15*i), now, "AAAA"))
		}
		o.add(b.Build(nil, batch.SparseOptions{Base: base, End: o.tally.End + batch.MaxSpan, AppendTime: now}))
	}
	o.file = append(o.file, o.tally.Footer()...)
}

// writeAfter stores the object as the successor of the only segment in a bucket.
func (o *version2Object) writeAfter(bucketDir string) {
	found, _ := filepath.Glob(filepath.Join(bucketDir, "*/v1/*/*/*.seg"))
	if len(found) != 1 {
		o.t.Fatalf("objects: %v", found)
	}
	first, err := os.ReadFile(found[0])
	o.check(err)
	h, before, err := segment.Verify(strings.NewReader(string(first)), int64(len(first)), nil)
	o.check(err)
	h.ID.Seq, h.Base = h.ID.Seq+1, before.End.Next()
	o.file, err = h.Encode()
	o.check(err)
	o.tally = segment.NewSummary(h, len(o.file))
	o.fill(before.LastAppend)
	name := filepath.Base(tiering.Name{Segment: h.ID, Base: h.Base, Attempt: 1}.Key(storage.ClusterID{}))
	o.check(os.WriteFile(filepath.Join(filepath.Dir(found[0]), name), o.file, 0o600))
}

// Clients cannot produce most of these batches, so the test restores them from a bucket.
func TestReleasedClientsReadBatchVersion2(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8")
	binary, o := testhost.Binary(t), &version2Object{t: t, want: "=first .+\n"}
	source := newSingle(t, binary)
	source.Start()
	source.malachi(binary, "topic", "create", "state", "--ranges", "1")
	o.check(connect(t, "none", source).Produce(t.Context(), "state", client.Record{Value: []byte("first")}))
	source.malachi(binary, "tiering", "flush")
	source.Stop()
	o.writeAfter(filepath.Join(source.Dir, "bucket"))
	b := newSingle(t, binary)
	b.Start()
	b.malachi(binary, "restore", "--from", "dir:"+filepath.Join(source.Dir, "bucket"), "--yes")

	for _, r := range releases[1:] { // the first has no consumer groups
		cmd := exec.CommandContext(t.Context(), "go", "run", "-trimpath", "./reader", b.URL(), r.version)
		cmd.Dir, cmd.Stderr = unpackRelease(t, r.commit), t.Output()
		o.check(os.CopyFS(filepath.Join(cmd.Dir, "reader"), os.DirFS("testdata/reader")))
		if got, err := cmd.Output(); err != nil || !regexp.MustCompile("^("+o.want+"){3}$").Match(got) {
			t.Errorf("%s: %v; it read\n%s\nwant three times\n%s", r.version, err, got, o.want)
		}
	}
}
