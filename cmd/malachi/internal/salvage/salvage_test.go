package salvage

import (
	"maps"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestRecreatedTopicActivatesNoDormantSetting(t *testing.T) {
	lost := &v1.Topic{Overrides: map[string]string{
		"retention.ms": "1000", "delete.retention.ms": "1000", "compression.type": "zstd",
	}}
	got, want := requestLike(lost).GetOverrides(), map[string]string{"retention.ms": "1000"}
	if !maps.Equal(got, want) {
		t.Errorf("got the overrides %v, want %v", got, want)
	}
}
