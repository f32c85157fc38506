package frontier

import (
	"errors"
	"reflect"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// A key cursor of version 0.7.0 must still decode, and only as a key cursor of its topic.
func TestFrozenKeyToken(t *testing.T) {
	f := Frontier{Topic: topic, Since: 2, Key: new(storage.PositionOfKey([]byte("a"))), Positions: []Position{
		{Range: rangeID(3), Slice: storage.Slice{Prefix: 1, Depth: 1}, Offset: 17},
	}}
	const frozen = "Awlbboyp8cRO0hIeChAHAAAAAAAAAAAAAAAAAAAAEggQAxgBIAEoESAClQtkjQ"
	if got, err := f.Token(); got != frozen {
		t.Fatalf("token is %s, %v", got, err)
	}
	if back, err := ParseAny(frozen, topic); err != nil || !reflect.DeepEqual(back, f) {
		t.Errorf("it reads as %+v, %v", back, err)
	}
	if _, err := ParseAny(frozen, storage.TopicUID{8}); !errors.Is(err, ErrMalformed) {
		t.Errorf("in another topic: %v", err)
	}
	if _, err := Parse(frozen, topic); !errors.Is(err, ErrKeyCursor) {
		t.Errorf("as an ordinary cursor: %v", err)
	}
	if _, _, err := ParseMember(frozen, topic); !errors.Is(err, ErrKeyCursor) {
		t.Errorf("as a member's cursor: %v", err)
	}
}

// pinnedView has only pinned ranges.
type pinnedView struct{}

func (pinnedView) Range(id storage.RangeID) (Range, bool) { return Range{ID: id, Pinned: true}, true }

func TestKeyCursorMustCoverItsKey(t *testing.T) {
	quarter := func(i uint32) Position { return Position{Range: rangeID(i), Slice: storage.Slice{Prefix: i, Depth: 2}} }
	f := Frontier{Topic: topic, Key: new(storage.Position(0))}
	for _, f.Positions = range [][]Position{nil, {quarter(1)}, {quarter(0), quarter(1)}} {
		token, _ := f.Token()
		if _, err := ParseAny(token, topic); !errors.Is(err, ErrMalformed) {
			t.Errorf("%v: got %v, want ErrMalformed", f.Positions, err)
		}
	}
	f.Positions = []Position{quarter(0)}
	if err := f.Fit(pinnedView{}); !errors.Is(err, ErrMalformed) {
		t.Errorf("one of several pinned ranges: %v", err)
	}
}
