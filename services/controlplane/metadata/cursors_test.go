package metadata

import (
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// newUndeleted returns a topic with the UID and the timelines that an undelete makes of source.
func newUndeleted(source *Topic, random byte) *Topic {
	uid := UndeletedUID(storage.TopicUID{random, 7: random}, source.UID)
	successor := &Range{ID: storage.RangeID{Timeline: UndeletedTimeline(uid, source.UID)}}
	return &Topic{UID: uid, ranges: append(slices.Clone(source.ranges), successor)}
}

func newPosition(uid storage.TopicUID, key *storage.Position) frontier.Frontier {
	at := frontier.Position{Range: storage.RangeID{Topic: uid, Seq: 3}, Offset: 42}
	return frontier.Frontier{Topic: uid, Positions: []frontier.Position{at}, Since: 5, Key: key}
}

func TestTopicAcceptsOnlyTheCursorsOfTopicsThatItContinues(t *testing.T) {
	inv.Covers(t, "INV-B11")
	first := &Topic{UID: storage.TopicUID{1, 15: 1}, ranges: []*Range{{}}}
	second := newUndeleted(first, 2)
	third := newUndeleted(second, 4)
	topics := map[string]*Topic{
		"first": first, "second": second, "third": third, "fourth": newUndeleted(third, 6),
		"sibling":   newUndeleted(first, 8),
		"recreated": {UID: storage.TopicUID{10, 15: 10}, ranges: first.ranges},
		"released":  {UID: UndeletedUID(storage.TopicUID{12}, first.UID), ranges: first.ranges},
	}
	sources := map[string][]string{
		"second": {"first"}, "third": {"first", "second"}, "fourth": {"first", "second", "third"},
		"sibling": {"first"}, "released": {"first"},
	}
	for name, topic := range topics {
		for issuerName, issuer := range topics {
			for _, key := range []*storage.Position{nil, new(storage.Position(9))} {
				issued := newPosition(issuer.UID, key)
				cursor, err := issued.Token()
				if err != nil {
					t.Fatal(err)
				}
				got, err := topic.ParseCursor(cursor)
				if name != issuerName && !slices.Contains(sources[name], issuerName) {
					if !errors.Is(err, frontier.ErrMalformed) {
						t.Errorf("%s with a cursor of %s: got %v, want a refusal", name, issuerName, err)
					}
				} else if want := newPosition(topic.UID, key); err != nil || !reflect.DeepEqual(got, want) {
					t.Errorf("%s with a cursor of %s: got %+v and %v, want %+v", name, issuerName, got, err, want)
				}
			}
		}
	}
}

func TestUndeletedTimelineIsFrozenAndDiffersBetweenUndeletes(t *testing.T) {
	source := storage.TopicUID{1}
	got := UndeletedTimeline(UndeletedUID(storage.TopicUID{2, 3, 4, 5}, source), source)
	if want := storage.Timeline(0x6c1cff0459040303); got != want {
		t.Errorf("got the timeline %#x, want %#x", uint64(got), uint64(want))
	}
	if other := UndeletedTimeline(UndeletedUID(storage.TopicUID{4}, source), source); other == got {
		t.Errorf("two undeletes got the timeline %#x, want different timelines", uint64(got))
	}
}
