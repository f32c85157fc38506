package records

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage"
)

// sendTombstones is send for --tombstone. It deletes each form of the key that has a value, because
// compaction compares stored bytes.
func (j *job) sendTombstones(ctx context.Context, given client.Record) error {
	if probe := codec.ProbeKeys(ctx, j.session, j.topic); !probe.IsEncoded {
		if probe.IsPartial {
			terminal.Say(j.stderr, "malachi: %s: if the keys have one, repeat the command later", codec.PartialWarning)
		}
		return j.send(ctx, given)
	}
	resolver := codec.NewResolver(ctx, j.session, j.topic, given.Key)
	forms, err := resolver.FindForms(ctx, false)
	if err != nil && exit.Code(err) == exit.Denied {
		terminal.Say(j.stderr, "malachi: warning: without the grant to read %s, only the plain key is "+
			"deleted: --key-schema deletes an encoded one", j.topic)
		return j.send(ctx, given)
	} else if err != nil {
		return fmt.Errorf("find the encodings of the key (a tombstone in --input json needs no scan): %w", err)
	}
	if slices.ContainsFunc(forms, func(f codec.Form) bool { return f.HasValue }) {
		resolver.NoteDeletedTypes(forms)
	}
	// A form whose newest record is a tombstone can still have a value in another partition.
	forms = slices.DeleteFunc(forms, func(f codec.Form) bool { return !f.HasValue })
	if len(forms) == 0 {
		guess, _ := resolver.GuessForm(ctx) // the text of a misfit is a plain key
		forms = append(forms, guess)
	}
	if err := resolver.CheckExclusive(ctx, forms); errors.Is(err, codec.ErrSeveralTypes) {
		return fmt.Errorf("nothing was deleted (--key-schema and --key-message choose a type): %w", err)
	} else if errors.Is(err, storage.ErrConflict) {
		return fmt.Errorf("%w; to delete both keys, write a tombstone for those bytes with --input json", err)
	} else if err != nil {
		return err
	}
	if err := resolver.CheckComplete(); err != nil {
		terminal.Say(j.stderr, "malachi: warning: %v", err)
	}
	for _, f := range forms {
		r := given
		r.Key, r.Headers = f.Key, slices.Concat(given.Headers, f.Headers)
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
	if codec.ProbeKeys(ctx, j.session, j.topic).IsEncoded {
		terminal.Say(j.stderr, "malachi: warning: a tombstone with a plain key does not delete the records whose key "+
			"has a schema: add --key-schema, or delete all encodings with --key and --tombstone alone")
	}
}
