package frontier

// A feed of several keys reads each of them as its own feed would. Its cursor is therefore a list
// of key cursors, from which a key can be dropped, or to which one can be added, without any effect
// on the others.

import (
	"errors"
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

var errKeysCursor = fmt.Errorf("the cursor belongs to a feed of several keys: continue it with Follow: %w",
	ErrMalformed)

// KeysToken encodes the frontiers of several keys of a topic as one cursor. Each must have a Key.
func KeysToken(topic storage.TopicUID, each []*Frontier) (string, error) {
	m := &intrav1.KeysCursor{TopicUid: topic[:], Keys: make([]*intrav1.KeyCursor, len(each))}
	for i, f := range each {
		m.Keys[i] = &intrav1.KeyCursor{KeyHash: uint64(*f.Key), At: f.toProto()}
		m.Keys[i].At.TopicUid = nil
	}
	return encodeToken(keysVersion, m)
}

// IsKeysToken reports whether a token is an intact result of KeysToken.
func IsKeysToken(token string) bool {
	return token != "" && errors.Is(decodeToken(token, tokenVersion, new(intrav1.Cursor)), errKeysCursor)
}

// SplitKeys returns the key cursors in an untrusted token by the hashes of their keys, or nil if
// the token is of neither one key nor several. ParseAny must validate each. Errors: ErrMalformed.
func SplitKeys(token string) (map[storage.Position]string, error) {
	if one := new(intrav1.KeyCursor); decodeToken(token, keyVersion, one) == nil {
		return map[storage.Position]string{storage.Position(one.GetKeyHash()): token}, nil
	}
	if !IsKeysToken(token) {
		return nil, nil
	}
	m := new(intrav1.KeysCursor)
	if err := decodeToken(token, keysVersion, m); err != nil {
		return nil, err
	}
	if len(m.GetKeys()) > storage.LimitFeedKeys.Max || len(m.GetTopicUid()) != len(storage.TopicUID{}) {
		return nil, fmt.Errorf("cannot decode the cursor: %w", ErrMalformed)
	}
	byKey := map[storage.Position]string{}
	for _, k := range m.GetKeys() {
		key := storage.Position(k.GetKeyHash())
		if k.GetAt() == nil || byKey[key] != "" {
			return nil, fmt.Errorf("a key has no position, or two: %w", ErrMalformed)
		}
		k.At.TopicUid = m.GetTopicUid()
		var err error
		if byKey[key], err = encodeToken(keyVersion, k); err != nil {
			return nil, err
		}
	}
	return byKey, nil
}
