package records

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

const exactKeyHint = `with --input json, "key":{"data":BASE64} names exact bytes`

var tombstoneHints = codec.Hints{
	v1.KeyProblem_SEVERAL_TYPES: "--key-schema and --key-message choose a type",
	v1.KeyProblem_SHARED_BYTES:  exactKeyHint,
	v1.KeyProblem_UNDECODED:     "--key-schema deletes one encoding",
}

// sendTombstones is send for --tombstone. It deletes each form of the key that has a value, because
// compaction compares stored bytes.
func (j *job) sendTombstones(ctx context.Context, given client.Record) error {
	if !codec.MayHaveEncodedKeys(ctx, j.session, j.topic) {
		return j.send(ctx, given)
	}
	found, err := j.findForms(ctx, given.Key)
	if err != nil {
		return err
	}
	tombstoneHints.Warn(j.stderr, found.Warnings)
	for _, f := range found.Forms {
		r := given
		r.Key = append([]byte{}, f.GetKey()...) // an empty key is not nil
		if value := f.GetKeySchemaHeader(); len(value) > 0 {
			r.Headers = append(slices.Clip(given.Headers), client.Header{Key: schema.KeyHeader, Value: value})
		}
		if err := j.send(ctx, r); err != nil {
			return err
		}
	}
	return nil
}

// findForms returns the forms of a key that need a tombstone.
func (j *job) findForms(ctx context.Context, key []byte) (client.ResolvedKey, error) {
	found, err := session.CallWithTimeout(ctx, j.session, codec.ScanTimeout,
		"find the encodings of the key ("+exactKeyHint+")", j.session.ResolveKey,
		&v1.ResolveKeyRequest{Topic: j.topic, DecodedKey: codec.Data(key), Purpose: v1.ResolveKeyRequest_TOMBSTONE})
	if exit.Code(err) == exit.Denied {
		return found, fmt.Errorf("the keys of %s have a schema, and finding their encodings needs the grant to read "+
			"(--key-schema deletes one encoding without it): %w", j.topic, err)
	}
	return found, tombstoneHints.Explain("the key was not deleted", err)
}

// checkTombstone refuses a tombstone in JSON or with a condition, if it would miss the key's values
// because they have a schema. It must not delete more than its own bytes: a line can be a copy of
// another topic's tombstone, and a condition is about one stored key.
func (j *job) checkTombstone(ctx context.Context, r *client.Record) error {
	if !r.Tombstone || !j.input.hasTextKey || j.hasPlainKeys || codec.HasEncodedKey(r) {
		return nil
	}
	if !codec.MayHaveEncodedKeys(ctx, j.session, j.topic) {
		j.hasPlainKeys = true
		return nil
	}
	found, err := j.findForms(ctx, r.Key)
	if err != nil {
		return err
	}
	j.hasPlainKeys = !found.HasEncodedKeys
	if slices.ContainsFunc(found.Forms, func(f *v1.KeyForm) bool { return !bytes.Equal(f.GetKey(), r.Key) }) {
		return exit.Usage("the tombstone would not delete its key, which has a schema in %s: add --key-schema, or "+
			"delete all encodings with only --key and --tombstone (%s)", j.topic, exactKeyHint)
	}
	return nil
}
