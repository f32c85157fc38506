package manifest

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/core/group"
)

func offsetsAt(name string, offsets ...group.Offset) GroupPosition {
	g := placeAt(name, 0)
	g.Frontier.Positions, g.Offsets = nil, offsets
	return g
}

func TestFrozenKafkaOffsets(t *testing.T) {
	want := sampleGroups(4)
	want.Groups = append(want.Groups, offsetsAt("k", group.Offset{Partition: 2, Next: 1 << 44, Metadata: "\xff"}))
	file := frozen(t, "groups-v3", want)
	if got, err := DecodeGroups(file); err != nil || !reflect.DeepEqual(got, want) || file[8] != offsetsVersion {
		t.Fatalf("got %+v, %v; want %+v in version %d", got, err, want, offsetsVersion)
	}
}

func TestOffsetMetadataCountsTowardsAChunk(t *testing.T) {
	var offsets group.Offsets
	for i := range int32(group.MaxTotalMetadata / group.MaxMetadata) {
		offsets = append(offsets, group.Offset{Partition: i, Metadata: strings.Repeat("x", group.MaxMetadata)})
	}
	want := sampleGroups(4)
	for i := range MaxBytes / group.MaxTotalMetadata {
		want.Groups = append(want.Groups, offsetsAt(fmt.Sprintf("k%04d", i), offsets...))
	}
	if got, err := DecodeGroups(encode(t, want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatal("the groups differ: ", err)
	}
}

func TestFrozenKafkaGroupNames(t *testing.T) {
	want := sampleGroups(4)
	want.Groups = append(want.Groups, offsetsAt("team/größe "+strings.Repeat("x", MaxName), group.Offset{Next: 1}))
	file := frozen(t, "groups-v4", want)
	if got, err := DecodeGroups(file); err != nil || !reflect.DeepEqual(got, want) || file[8] != namesVersion {
		t.Fatalf("got %+v, %v; want %+v in version %d", got, err, want, namesVersion)
	}
}

func TestFrozenDeclaredSettings(t *testing.T) {
	want := sampleTopic()
	want.Overrides.Declared = "message.timestamp.type=LogAppendTime\nsegment.ms=5\n"
	file := frozen(t, "topic-v6", want)
	if got, err := DecodeTopic(file); err != nil || got.Overrides != want.Overrides || file[8] != declaredVersion {
		t.Fatalf("got %+v, %v; want %+v in version %d", got, err, want, declaredVersion)
	}
}
