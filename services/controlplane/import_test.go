package controlplane

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestImportIncludesConsumerGroups(t *testing.T) {
	t.Parallel()
	c := newNode(t).start()
	bring := func(name string) (topic *metadata.Topic, refused []error) {
		t.Helper()
		uid := storage.TopicUID{name[0], 1}
		old, next := storage.RangeID{Topic: uid}, storage.RangeID{Topic: uid, Timeline: 7}
		nonce, err := c.NewNonce()
		if err != nil {
			t.Fatal(err)
		}
		var groups []metadata.GroupChange
		for i := range 2000 { // more than one command takes
			at := []frontier.Position{{Range: old, Offset: storage.Offset(i)}}
			groups = append(groups, metadata.GroupChange{
				TopicName: name, Topic: uid,
				Group:  string([]byte{'g', byte('a' + i/100), byte('a' + i/10%10), byte('a' + i%10)}),
				Change: group.Change{Kind: group.Restore, Start: at, Generation: 5, Time: 6},
			})
		}
		groups[3].Group = "../x"
		topic, err = c.ImportTopic(t.Context(), &metadata.Topic{
			UID: uid, Name: name, Nonce: nonce, InitialRanges: 1,
		}, []*metadata.Range{
			{ID: old, State: metadata.RangeSealed, Restored: true},
			{ID: next, State: metadata.RangeActive, Parents: []metadata.Parent{{Range: old}}},
		}, groups, func(_ string, why error) { refused = append(refused, why) })
		if err != nil {
			t.Fatal(err)
		}
		return topic, refused
	}
	topic, refused := bring("b")
	if len(refused) != 1 || !errors.Is(refused[0], storage.ErrInvalid) {
		t.Errorf("%d groups are refused, %v", len(refused), refused)
	}
	if groups, _, err := c.ReadGroups(t.Context(), "b", "", "", 5000); err != nil || len(groups) != 1999 ||
		groups[9].Positions[0].Range.Topic != topic.UID {
		t.Errorf("%d groups, %v", len(groups), err)
	}
}
