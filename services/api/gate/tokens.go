package gate

// This file converts the scope of a token from and to its form in the API.

import (
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// ParseTokenScope returns a token with only what it would allow. Errors: storage.ErrInvalid,
// storage.ErrTooLarge, *rpc.Error.
func ParseTokenScope(req *v1.CreateTokenRequest) (t access.Token, err error) {
	t.Scope, err = ParseGrants(req.GetGrants())
	single, keys := req.GetReadKeys(), req.GetKeys()
	switch {
	case err != nil || (single == nil && keys == nil):
		return t, err
	case len(t.Scope) > 0 || req.GetAllGrants() || (single != nil && keys != nil):
		return t, fmt.Errorf("a token that is limited to some keys can have no other grants: "+
			"name all that it reads and writes in keys: %w", storage.ErrInvalid)
	case single != nil:
		keys = &v1.TokenKeys{Read: &v1.KeySet{Topics: single.GetTopics()}}
		if key := single.GetKey(); key != nil {
			keys.Read.Keys = []*v1.Payload{key}
		} else {
			keys.Read.KeyPrefixes = []*v1.Payload{single.GetKeyPrefix()}
		}
	case keys.GetRead() == nil && keys.GetWrite() == nil:
		return t, fmt.Errorf("keys needs read, write or both: %w", storage.ErrInvalid)
	}
	scope := &access.KeyScope{}
	if scope.Read, err = parseKeySet(keys.GetRead()); err != nil {
		return t, err
	}
	if scope.Write, err = parseKeySet(keys.GetWrite()); err != nil {
		return t, err
	}
	t.Keys = scope
	t.Scope, err = ParseGrants(&v1.Grants{Read: keys.GetRead().GetTopics(), Write: keys.GetWrite().GetTopics()})
	return t, err
}

// parseKeySet returns an empty set only for nil.
func parseKeySet(m *v1.KeySet) (set access.KeySet, _ error) {
	if m == nil {
		return nil, nil
	}
	incomplete := fmt.Errorf("the keys of a token need topics, and keys or key prefixes that are not empty: %w",
		storage.ErrInvalid)
	count := len(m.GetKeys()) + len(m.GetKeyPrefixes())
	if count > access.MaxTokenBytes {
		return nil, fmt.Errorf("%d keys do not fit into a token: name fewer, or a prefix: %w",
			count, storage.ErrTooLarge)
	}
	for i, p := range slices.Concat(m.GetKeys(), m.GetKeyPrefixes()) {
		key, err := rpc.Bytes(p)
		if err != nil {
			return nil, err
		}
		isPrefix := i >= len(m.GetKeys())
		if key == nil || (isPrefix && len(key) == 0) {
			return nil, incomplete
		}
		set = append(set, access.KeyLimit{Key: key, Prefix: isPrefix})
	}
	if count == 0 || len(m.GetTopics()) == 0 {
		return nil, incomplete
	}
	return set, nil
}

// KeysToProto describes the keys of a caller's token, also in the short form if they fit it. Both
// results are nil if the token has no limit.
func KeysToProto(c access.Caller) (*v1.ReadKeys, *v1.TokenKeys) {
	if c.Keys == nil {
		return nil, nil
	}
	grants := GrantsToProto(c.Grants())
	read := keySetToProto(grants.GetRead(), c.Keys.Read)
	keys := &v1.TokenKeys{Read: read, Write: keySetToProto(grants.GetWrite(), c.Keys.Write)}
	switch {
	case len(c.Keys.Read) != 1 || len(c.Keys.Write) > 0:
		return nil, keys
	case c.Keys.Read[0].Prefix:
		return &v1.ReadKeys{Topics: read.Topics, Keys: &v1.ReadKeys_KeyPrefix{KeyPrefix: read.KeyPrefixes[0]}}, keys
	}
	return &v1.ReadKeys{Topics: read.Topics, Keys: &v1.ReadKeys_Key{Key: read.Keys[0]}}, keys
}

func keySetToProto(topics []string, set access.KeySet) *v1.KeySet {
	if len(set) == 0 {
		return nil
	}
	m := &v1.KeySet{Topics: topics}
	for _, l := range set {
		key := rpc.Payload(append([]byte{}, l.Key...), v1.Encoding_TEXT)
		if l.Prefix {
			m.KeyPrefixes = append(m.KeyPrefixes, key)
		} else {
			m.Keys = append(m.Keys, key)
		}
	}
	return m
}

// checkTokenRequest requires a key that has each of the requested grants.
func checkTokenRequest(caller access.Caller, request any) error {
	if caller.Kind != access.ByKey {
		return &access.Denial{Cause: access.NotPermitted, Text: "only an API key can create tokens"}
	}
	token, _ := ParseTokenScope(request.(*v1.CreateTokenRequest)) // the handler reports errors
	for _, g := range token.Scope {
		if err := caller.Check(g.Need()); err != nil {
			return err
		}
	}
	return nil
}

// checkRevocation lets a key revoke the tokens of its own user. Anything else needs an admin.
func checkRevocation(caller access.Caller, request any) error {
	user := request.(*v1.RevokeSubjectRequest).GetUser()
	if caller.Kind == access.ByKey && (user == "" || user == caller.Name()) {
		return nil
	}
	return caller.Check(access.Need{Actions: admin.actions})
}
