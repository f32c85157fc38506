package holders

import (
	"context"
	"fmt"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestStrayKeysAreForgottenOnlyAfterTheirLastRecord(t *testing.T) {
	k := knownPart{end: 9}
	k.addStray([]byte("a"), 3)
	k.addStray([]byte("a"), 5)
	if kept, dropped := k.since(5), k.since(6); len(kept.strays) != 1 || len(dropped.strays) != 0 || dropped.end != 9 {
		t.Errorf("got %+v and %+v, want the key only in the first", kept, dropped)
	}
}

func TestSearchSkipsWhatHasOnlyOtherStrayKeys(t *testing.T) {
	topic := newTopic(t, 2)
	var homes [2][][]byte
	for i := 0; len(homes[0]) < 1 || len(homes[1]) < maxStrays+2; i++ {
		key := fmt.Append(nil, i)
		homes[topic.Partitions.HomeOf(key)] = append(homes[topic.Partitions.HomeOf(key)], key)
	}
	own, absent, strays := homes[0][0], homes[1][0], homes[1][1:]

	// Partition 0 has a batch for each of these keys.
	stored, read := [][]byte{own, strays[0], own}, 0
	finder := New(func(
		_ context.Context, _ *metadata.Topic, _ *metadata.Range, from storage.Offset, _ []storage.Position,
		visit func([]byte, storage.End, bool) bool,
	) error {
		for at := from; int(at) < len(stored); at++ {
			var b batch.Builder
			if err := b.Add(&batch.Record{Key: stored[at], Time: 1}, 0); err != nil {
				return err
			}
			data, err := b.Build(nil, batch.Options{})
			if err != nil {
				return err
			}
			read++
			visit(data, storage.EndAfter(at, 1), false)
		}
		return nil
	})
	search := func(key []byte, wantRead, wantFound int) {
		t.Helper()
		read = 0
		found, err := finder.Find(t.Context(), topic, Query{Keys: [][]byte{key}, Limit: searchLimit})
		if err != nil || len(found.Keys) != wantFound || read < wantRead {
			t.Fatalf("key %s: got %v and %v after %d batches, want %d keys", key, found.Keys, err, read, wantFound)
		}
		if wantFound == 0 && read != wantRead {
			t.Errorf("key %s: read %d batches, want %d", key, read, wantRead)
		}
	}
	search(absent, 3, 0)
	search(absent, 0, 0)
	search(strays[0], 2, 1)

	stored = append(stored, strays[1:maxStrays+1]...) // one more than the list can hold
	search(absent, maxStrays, 0)
	search(absent, 1, 0)
	search(strays[maxStrays], 1, 1)
}
