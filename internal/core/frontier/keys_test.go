package frontier

import (
	"errors"
	"reflect"
	"testing"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"google.golang.org/protobuf/proto"
)

func TestFrozenKeysToken(t *testing.T) {
	each := []*Frontier{
		{Topic: topic, Since: 2, Key: new(storage.Position(1)), Positions: []Position{{Range: rangeID(3), Offset: 17}}},
		{Topic: topic, Key: new(storage.Position(2)), Positions: []Position{{Range: rangeID(1)}}},
	}
	const frozen = "BAoQBwAAAAAAAAAAAAAAAAAAABITCQEAAAAAAAAAEggSBBADKBEgAhIPCQIAAAAAAAAAEgQSAhABvLJG4w"
	if got, err := KeysToken(topic, each); got != frozen {
		t.Fatalf("the cursor is %s, %v", got, err)
	}
	byKey, err := SplitKeys(frozen)
	if err != nil || len(byKey) != len(each) {
		t.Fatalf("got %v, %v; want two key cursors", byKey, err)
	}
	for _, want := range each {
		if got, err := ParseAny(byKey[*want.Key], topic); err != nil || !reflect.DeepEqual(&got, want) {
			t.Errorf("got %+v, %v; want %+v", got, err, want)
		}
	}
	if _, err := ParseAny(frozen, topic); !errors.Is(err, ErrMalformed) {
		t.Errorf("as the cursor of one read: got %v, want ErrMalformed", err)
	}
}

// The manual states these sizes. Every number is as large as in a very old topic.
func TestKeysTokenFitsIntoAHeaderOfNginx(t *testing.T) {
	p := Position{
		Range: storage.RangeID{Topic: topic, Timeline: 1 << 63, Seq: 1 << 20}, Offset: 1 << 48,
		Slice: storage.Slice{Prefix: 1 << 15, Depth: 16},
	}
	for _, c := range []struct{ keys, positions, limit int }{{64, 1, 4200}, {64, 2, 8000}, {8, 16, 8000}} {
		f := &Frontier{Topic: topic, Since: 1 << 20, Key: new(storage.Position(1))}
		for range c.positions {
			f.Positions = append(f.Positions, p)
		}
		var each []*Frontier
		for range c.keys {
			each = append(each, f)
		}
		if token, err := KeysToken(topic, each); err != nil || len(token) > c.limit {
			t.Errorf("%+v: got %d characters, %v", c, len(token), err)
		}
	}
}

// The body is arbitrary, and has a correct checksum.
func FuzzSplitKeys(f *testing.F) {
	one := &intrav1.KeyCursor{KeyHash: 1, At: &intrav1.Cursor{Positions: []*intrav1.CursorPosition{{}}}}
	for _, keys := range [][]*intrav1.KeyCursor{{one}, {one, one}, {{}}, nil} {
		body, _ := proto.Marshal(&intrav1.KeysCursor{TopicUid: topic[:], Keys: keys})
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		_, _ = SplitKeys(string(body))
		raw := new(intrav1.KeysCursor)
		raw.ProtoReflect().SetUnknown(body)
		token, _ := encodeToken(keysVersion, raw)
		byKey, err := SplitKeys(token)
		if err != nil && !errors.Is(err, ErrMalformed) && !errors.Is(err, storage.ErrTooLarge) {
			t.Fatalf("got %v, want ErrMalformed", err)
		}
		for key, cursor := range byKey {
			if at, err := ParseAny(cursor, topic); err == nil && (*at.Key != key || at.Check() != nil) {
				t.Fatalf("the key %d has the frontier %+v", key, at)
			}
		}
	})
}
