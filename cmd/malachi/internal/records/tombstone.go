package records

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

// sendTombstones is send for --tombstone. It deletes each form of the key that has a value, because
// compaction compares stored bytes.
func (j *job) sendTombstones(ctx context.Context, given client.Record) error {
	if !codec.MayHaveEncodedKeys(ctx, j.session, j.topic) {
		return j.send(ctx, given)
	}
	found, err := session.CallWithTimeout(ctx, j.session, codec.ScanTimeout,
		"find the encodings of the key (a tombstone in --input json needs no scan)", j.session.ResolveKey,
		&v1.ResolveKeyRequest{
			Topic: j.topic, DecodedKey: codec.Data(given.Key), Purpose: v1.ResolveKeyRequest_TOMBSTONE,
		})
	hints := codec.Hints{
		v1.KeyProblem_SEVERAL_TYPES: "--key-schema and --key-message choose a type",
		v1.KeyProblem_SHARED_BYTES:  "a tombstone in --input json names exact bytes",
	}
	if err != nil && exit.Code(err) == exit.Denied {
		terminal.Say(j.stderr, "malachi: warning: without the grant to read %s, only the plain key is "+
			"deleted: --key-schema deletes an encoded one", j.topic)
		return j.send(ctx, given)
	} else if err != nil {
		return hints.Explain("nothing was deleted", err)
	}
	hints.Warn(j.stderr, found.Warnings)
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

// warnOfExactTombstone reports the first tombstone whose key is given as text but is not resolved,
// if the topic's keys have a schema. Other records cause no call.
func (j *job) warnOfExactTombstone(ctx context.Context, r *client.Record) {
	if !r.Tombstone || j.resolvesKey || j.sawTombstone || r.Key == nil || codec.HasEncodedKey(r) {
		return
	}
	j.sawTombstone = true
	if codec.MayHaveEncodedKeys(ctx, j.session, j.topic) {
		terminal.Say(j.stderr, "malachi: warning: a tombstone with a plain key does not delete the records whose key "+
			"has a schema: add --key-schema, or delete all encodings with --key and --tombstone alone")
	}
}
