package metadata

import (
	"bytes"
	"math"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// The schemas together are larger than a frame of a snapshot.
func TestSchemasSurviveSnapshotsAndSplits(t *testing.T) {
	inv.Covers(t, "INV-Y1")
	m, target := newStagingMachine(t), New(storage.CurrentLevel)
	subject := &intrav1.SchemaSubject{Name: "s", Settings: &intrav1.SchemaSettings{Mode: 2}}
	edit := &intrav1.SchemaEdit{
		Version: 5, Settings: &intrav1.SchemaSettings{Compatibility: 2}, Subjects: []*intrav1.SchemaSubject{subject},
	}
	for id := int32(1); id <= 5; id++ {
		edit.Entries = append(edit.Entries, &intrav1.SchemaEntry{
			Id:         id,
			Digest:     bytes.Repeat([]byte{byte(id)}, 32),
			Type:       "AVRO",
			Compressed: make([]byte, schema.LimitBytes.Max),
		})
		subject.Versions = append(subject.Versions, &intrav1.SchemaVersion{Number: id, Id: id, Deleted: id == 1})
	}
	must(t, m, &EditSchemas{edit})
	if again := reload(t, m.View()); !proto.Equal(again.View().Schemas().ToProto(), edit) {
		t.Fatal("a restored snapshot differs")
	}
	must(t, m, &GiveArc{Target: 4, Arc: Arc{1, math.MaxUint64}, RingVersion: 8})
	must(t, target, &AdoptLevel{Level: storage.LevelSchemas})
	for _, c := range chunksOf(t, m.View().Outgoing()) {
		must(t, target, c)
	}
	if !proto.Equal(target.View().Schemas().ToProto(), edit) || m.View().Schemas().Version() != 0 {
		t.Error("the registry has not moved with its arc")
	}
}
