package schema

import (
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// If a whole schema is Avro's bytes, Confluent's serializers store only those bytes, and so does
// Malachi. Before storage.LevelConfluentBytes, it put their length first, as Avro does elsewhere.
// The bytes cannot tell the two forms apart, so the append time of their record decides.

// hasLength reports whether a payload starts with the length of its rest, in the shortest form.
func hasLength(payload []byte) bool {
	length, size := binary.Varint(payload)
	return size > 0 && length == int64(len(payload)-size) && (size == 1 || payload[size-1] != 0)
}

// dropLength returns the bytes of a payload that was appended at a time.
func (c *Compiled) dropLength(payload []byte, appended storage.Time) []byte {
	if c.LengthBefore == 0 || appended >= c.LengthBefore || !hasLength(payload) {
		return payload
	}
	_, size := binary.Varint(payload)
	return payload[size:]
}

// ListVariants returns a new payload, and the other form that an older record can have.
func (c *Compiled) ListVariants(payload []byte) [][]byte {
	if c.LengthBefore == 0 {
		return [][]byte{payload}
	}
	return [][]byte{payload, slices.Concat(binary.AppendVarint(nil, int64(len(payload))), payload)}
}

// CheckWritable returns a *Mismatch if readers would take the start of a new payload for a length.
func (c *Compiled) CheckWritable(payload []byte) error {
	if c.LengthBefore == storage.Never && hasLength(payload) {
		return Mismatchf("bytes that start with the length of their rest need feature level %d",
			storage.LevelConfluentBytes)
	}
	return nil
}
