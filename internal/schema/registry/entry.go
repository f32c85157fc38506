package registry

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json/jsontext"
	"fmt"
	"io"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// An ID that is derived from a digest is in [firstID, endID). Imports usually have lower ones, and
// Confluent's registry can continue above them.
const firstID, endID schema.ID = 1 << 24, 1 << 30

// Digest identifies the content of a schema.
type Digest [sha256.Size]byte

// GUID returns the name that newer serializers put into a header.
func (d Digest) GUID() schema.GUID { return schema.GUID(d[:]) }

// preferredID is the ID of a schema unless another has it. With a counter, a restore or a recovery
// could give a used ID to another schema, and old records would decode into wrong values (INV-Y1).
func (d Digest) preferredID() schema.ID {
	return firstID + schema.ID(binary.BigEndian.Uint64(d[:])%uint64(endID-firstID))
}

// Reference is a version that a schema refers to by Name.
type Reference struct {
	Name, Subject string
	Version       int32
	// ID is the schema of that version.
	ID schema.ID
}

// Entry is a stored schema. It is immutable. After its permanent deletion from every subject, only
// ID, Digest, ImportedGUID and Owner stay, so that the ID never names another.
type Entry struct {
	ID     schema.ID
	Digest Digest
	// ImportedGUID is its GUID in the registry that it came from, or zero. It is set at most once.
	ImportedGUID schema.GUID
	// Owner is the user that its ID counts against, or 0.
	Owner uint64

	Type schema.Type
	// Compressed is the text that was first registered, after compact, in DEFLATE format.
	Compressed []byte
	References []Reference
}

func newEntry(of schema.Type, text string, references []Reference, owner uint64) Entry {
	var compressed bytes.Buffer
	w, _ := flate.NewWriter(&compressed, flate.BestCompression) // the level is valid, and a buffer does not fail
	_, _ = io.WriteString(w, text)
	_ = w.Close()
	return Entry{
		Digest: computeDigest(of, text, references), Owner: owner,
		Type: of, Compressed: compressed.Bytes(), References: references,
	}
}

// computeDigest must never change: a cluster would no longer find the schemas that it has.
//
// It covers the subjects of the references too. Clients get those with the ID, so one user's schema
// must not lead to another's subjects.
func computeDigest(of schema.Type, text string, references []Reference) Digest {
	appendText := func(b []byte, s string) []byte { return append(binary.AppendUvarint(b, uint64(len(s))), s...) }
	b := appendText(appendText(nil, string(of)), compact(of, text, jsontext.ReorderRawObjects(true)))
	for _, r := range references {
		b = appendText(appendText(b, r.Name), r.Subject)
		b = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(b, uint32(r.Version)), uint32(r.ID))
	}
	return sha256.Sum256(b)
}

// compact removes what an editor changes, so that all texts with one digest have the same size. It
// keeps every attribute and every digit, unlike Avro's canonical form, which drops defaults and the
// scales of decimals.
func compact(of schema.Type, text string, options ...jsontext.Options) string {
	if v := jsontext.Value(text); of != schema.Protobuf && v.Format(options...) == nil {
		return string(v)
	}
	return strings.TrimSpace(strings.ReplaceAll(text, "\r\n", "\n"))
}

// IsRetired reports whether it was permanently deleted.
func (e *Entry) IsRetired() bool { return len(e.Compressed) == 0 }

// ReadText returns the text. Errors: storage.ErrCorrupt.
func (e *Entry) ReadText() (string, error) {
	text, err := io.ReadAll(
		io.LimitReader(flate.NewReader(bytes.NewReader(e.Compressed)), int64(schema.LimitBytes.Max)+1),
	)
	if err != nil || len(text) > schema.LimitBytes.Max {
		return "", fmt.Errorf("the text of schema %d: %w", e.ID, storage.ErrCorrupt)
	}
	return string(text), nil
}

// countBytes is what it takes of MaxBytes until it is retired.
func (e *Entry) countBytes() int {
	n := len(e.Compressed)
	for _, r := range e.References {
		n += 64 + len(r.Name) + len(r.Subject)
	}
	return n
}
