package voters

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// Weight orders brokers for a group (rendezvous hashing).
func Weight(group uint64, b storage.BrokerID) uint64 {
	var key [16]byte
	binary.LittleEndian.PutUint64(key[:8], group)
	binary.LittleEndian.PutUint64(key[8:], uint64(b))
	return xxhash.Sum64(key[:])
}
