package produce

// A token is in the hands of an application's user, so its records are checked and stamped as they
// are stored, whatever route they have come by.

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

var (
	errOtherKey = &access.Denial{Cause: access.NotPermitted, OfKeys: true, Text: "the token can write only some " +
		"keys: give each record a key within the limit that `malachi whoami` shows"}
	errTokenDeletes = &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it " +
		"cannot write tombstones: delete the key from your server"}
	errTokenPlaces = &access.Denial{Cause: access.NotPermitted, Text: "the token is limited to some keys, so it " +
		"cannot choose a partition: leave out to_partition"}
)

// Author applies the rules for the records of a token (INV-E7, INV-E8). It may be nil.
type Author struct {
	token *access.Proof
	// deny returns the denial unless the access mode lets the call pass.
	deny func(*access.Denial) error
}

// FindAuthor returns nil unless the caller has a token.
func FindAuthor(ctx context.Context, ticket *admission.Ticket) *Author {
	token := ticket.Token()
	if token == nil {
		return nil
	}
	return &Author{token: token, deny: func(d *access.Denial) error { return ticket.Deny(ctx, d) }}
}

// Sign checks a record as it will be stored, and replaces its subject header. Repeating it changes
// nothing. Errors: *access.Denial.
func (a *Author) Sign(r *batch.Record) error {
	if a == nil {
		return nil
	}
	claimsSubject := func(h batch.RecordHeader) bool { return access.IsSubjectHeader(h.Key) }
	if slices.ContainsFunc(r.Headers, claimsSubject) {
		r.Headers = slices.DeleteFunc(slices.Clone(r.Headers), claimsSubject)
	}
	if a.token.Keys == nil {
		return nil
	}
	stamp := batch.RecordHeader{Key: []byte(access.SubjectHeader), Value: []byte(a.token.Subject)}
	r.Headers = append(slices.Clip(r.Headers), stamp)
	switch {
	case !a.token.Keys.Write.Covers(r.Key, nil):
		return a.deny(errOtherKey)
	case r.Tombstone:
		return a.deny(errTokenDeletes)
	}
	return nil
}

// signRequest makes a request sign each record as it is read. The gate keeps tokens from sending
// batches, and the Kafka listener drops the header from those that it transcodes.
func (a *Author) signRequest(req *Request) error {
	if a == nil || req.Records == nil {
		return nil
	}
	req.Records = signedRecords{req.Records, a}
	if req.named != nil && a.token.Keys != nil {
		return a.deny(errTokenPlaces)
	}
	return nil
}

type signedRecords struct {
	Records
	author *Author
}

func (s signedRecords) At(i int, now storage.Time) (batch.Record, error) {
	r, err := s.Records.At(i, now)
	if err == nil {
		err = s.author.Sign(&r)
	}
	return r, err
}
