package gate

import (
	"fmt"
	"net/http"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// keyRoute returns the last record of the key in its path.
const keyRoute = "GET /v1/topics/{topic}/keys/{key...}"

// ParseTokenScope returns what a requested token would allow. Errors: storage.ErrInvalid,
// storage.ErrTooLarge, *rpc.Error.
func ParseTokenScope(req *v1.CreateTokenRequest) (access.Grants, *access.KeyLimit, error) {
	grants, err := ParseGrants(req.GetGrants())
	m := req.GetReadKeys()
	if err != nil || m == nil {
		return grants, nil, err
	}
	if len(grants) > 0 || req.GetAllGrants() {
		return nil, nil, fmt.Errorf("a token with read_keys can have no other grants: create two tokens: %w",
			storage.ErrInvalid)
	}
	limit, key := &access.KeyLimit{}, m.GetKey()
	if key == nil {
		limit.Prefix, key = true, m.GetKeyPrefix()
	}
	if limit.Key, err = rpc.Bytes(key); err != nil {
		return nil, nil, err
	}
	if limit.Key == nil || (limit.Prefix && len(limit.Key) == 0) || len(m.GetTopics()) == 0 {
		return nil, nil, fmt.Errorf("read_keys needs topics, and a key or a key prefix that is not empty: %w",
			storage.ErrInvalid)
	}
	grants, err = ParseGrants(&v1.Grants{Read: m.GetTopics()})
	return grants, limit, err
}

// ReadKeysToProto describes the key limit of a caller, or returns nil if it has none.
func ReadKeysToProto(c access.Caller) *v1.ReadKeys {
	if c.KeyLimit == nil {
		return nil
	}
	key := rpc.Payload(append([]byte{}, c.KeyLimit.Key...), v1.Encoding_TEXT)
	m := &v1.ReadKeys{Topics: GrantsToProto(c.Grants()).GetRead(), Keys: &v1.ReadKeys_Key{Key: key}}
	if c.KeyLimit.Prefix {
		m.Keys = &v1.ReadKeys_KeyPrefix{KeyPrefix: key}
	}
	return m
}

// checkKeyLimit denies a read unless its own filter keeps it within the limit (INV-K5). It denies
// requests that it does not know, so a new read path is closed to such tokens until it is added.
func checkKeyLimit(limit *access.KeyLimit, route string, request any) error {
	var key, prefix []byte
	switch r := request.(type) {
	case interface {
		GetFilter() *v1.Filter
		GetEncoding() v1.Encoding
	}:
		if r.GetEncoding() == v1.Encoding_RAW {
			return &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it " +
				"cannot read whole batches: use an encoding other than RAW, `malachi get`, or Get and History in Go"}
		}
		key, _ = rpc.Bytes(r.GetFilter().GetKey()) // the handler refuses an invalid payload
		prefix, _ = rpc.Bytes(r.GetFilter().GetKeyPrefix())
	case *v1.GetSchemaRequest, *v1.EncodeJsonRequest: // they show no records
		return nil
	case *v1.ResolveKeyRequest: // the handler checks each stored key that it reads
		return nil
	case *http.Request:
		if route == keyRoute {
			key = append([]byte{}, r.PathValue("key")...)
		}
	}
	if limit.Covers(key, prefix) {
		return nil
	}
	return &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys: " +
		"filter by a key or key prefix within the limit that `malachi whoami` shows"}
}

// checkAllKeys keeps a token with a key limit from conditional appends, whose refusals describe a
// record. CreateToken gives such a token no write grant, but the owner of a key can sign its own.
func checkAllKeys(caller access.Caller, _ any) error {
	if caller.KeyLimit == nil {
		return nil
	}
	return &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it cannot " +
		"append conditionally: use one with the grants `write` and `read`"}
}
