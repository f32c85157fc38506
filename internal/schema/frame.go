package schema

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage/batch"
)

// The headers in which newer serializers name the schema, instead of in a prefix of the bytes.
const (
	KeyHeader   = "__key_schema_id"
	ValueHeader = "__value_schema_id"
)

// The first byte of a prefix says what follows: a big-endian ID, or a GUID.
const (
	byID, idPrefixBytes     = 0, 1 + 4
	byGUID, guidPrefixBytes = 1, 1 + len(GUID{})
)

// ID names a schema in one registry. It is positive.
type ID int32

// GUID names a schema by its content.
type GUID [16]byte

// String returns the form of a UUID.
func (g GUID) String() string {
	return fmt.Sprintf("%x-%x-%x-%x-%x", g[:4], g[4:6], g[6:8], g[8:10], g[10:])
}

// ParseGUID takes the form of String, with or without its hyphens.
func ParseGUID(text string) (_ GUID, ok bool) {
	raw, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
	if err != nil || len(raw) != len(GUID{}) {
		return GUID{}, false
	}
	return GUID(raw), true
}

// Name identifies a schema by its ID, or by its GUID if ID is 0.
type Name struct {
	ID   ID
	GUID GUID
}

// Frame is a key or a value in the wire format.
type Frame struct {
	Name
	// Payload is what a Schema takes. For Protobuf, it starts with the indexes of the message.
	Payload []byte

	inHeader  bool
	afterName int // the bytes of Payload that are from the header
}

// payloadFor returns the payload as a deserializer of a type takes it. Only the indexes of a
// Protobuf message can be in a header: other bytes there could make an invalid value look valid.
func (f *Frame) payloadFor(of Type) ([]byte, error) {
	rest := f.Payload[:f.afterName]
	if of == Protobuf && f.inHeader {
		if len(rest) == 0 {
			return slices.Concat([]byte{0}, f.Payload), nil // the first message
		}
		count, n := binary.Varint(rest)
		for ; n > 0 && count > 0; count-- {
			rest = rest[n:]
			_, n = binary.Varint(rest)
		}
		if n > 0 && n == len(rest) {
			rest = nil
		} else {
			rest = f.Payload
		}
	}
	if len(rest) > 0 {
		return nil, Mismatchf("the header that names the schema is malformed")
	}
	return f.Payload, nil
}

// ParseFrame reports false if data does not name a schema. Any bytes can look as if they did.
// header is KeyHeader or ValueHeader; its last occurrence prevails over a prefix. The payload can
// alias data.
func ParseFrame(data []byte, headers []batch.RecordHeader, header string) (Frame, bool) {
	for _, h := range slices.Backward(headers) {
		if string(h.Key) != header {
			continue
		}
		f, ok := parsePrefix(h.Value)
		if len(f.Payload) > 0 {
			data = slices.Concat(f.Payload, data)
		}
		return Frame{f.Name, data, true, len(f.Payload)}, ok
	}
	if f, ok := parsePrefix(data); ok && f.ID != 0 { // too much other data starts with byte 1
		return f, true
	}
	return Frame{}, false
}

func parsePrefix(b []byte) (f Frame, ok bool) {
	switch {
	case len(b) >= idPrefixBytes && b[0] == byID:
		f.ID, f.Payload = ID(binary.BigEndian.Uint32(b[1:])), b[idPrefixBytes:]
		return f, f.ID > 0
	case len(b) >= guidPrefixBytes && b[0] == byGUID:
		f.GUID, f.Payload = GUID(b[1:]), b[guidPrefixBytes:]
		return f, true
	}
	return f, false
}

// AppendPrefix appends what precedes the payload of a schema.
func AppendPrefix(dst []byte, id ID) []byte {
	return binary.BigEndian.AppendUint32(append(dst, byID), uint32(id))
}

// CountPrefixBytes returns how much of a valid key or value with a prefix would be in a header.
func CountPrefixBytes(data []byte, of Type) int {
	if of != Protobuf {
		return idPrefixBytes
	}
	indexes, size := binary.Varint(data[idPrefixBytes:])
	for range indexes {
		_, n := binary.Varint(data[idPrefixBytes+size:])
		size += n
	}
	return idPrefixBytes + size
}
