package access

// A revocation ends the tokens that one user has created for one subject. Each later token carries
// the revocation's time, and passes only while that is the subject's current one. Times are thus
// compared for equality, so no difference between the brokers' clocks can spare or end a token.

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Replicas must agree on these, so a change needs a new feature level.
const (
	// MaxRevocations limits the revoked subjects of one user.
	MaxRevocations = 10_000
	// While all users together have manyRevocations, each can have only assuredRevocations. That
	// bounds the state, and no user can take another's room.
	manyRevocations, assuredRevocations = 250_000, 100
	// RevocationLifetime outlasts every token, also one from a broker whose clock is ahead.
	RevocationLifetime = MaxTokenLifetime + clockMargin
	clockMargin        = time.Hour
)

// SubjectHash stands for a subject in the state, which therefore names no banned people.
type SubjectHash [16]byte

// HashSubject returns the hash of a token's subject.
func HashSubject(subject string) SubjectHash {
	sum := sha256.Sum256([]byte(subject))
	return SubjectHash(sum[:len(SubjectHash{})])
}

// Revocation revokes the tokens of a subject, or one token. It needs feature level 23.
type Revocation struct {
	// User need not exist. The revocation also outlasts its deletion, because a user can be created
	// again with the same keys.
	User    string
	Subject SubjectHash
	Time    storage.Time
	// Expires is the expiry of the token whose ID is Subject, or 0 if Subject is the hash of a
	// subject. It needs storage.LevelSignOut.
	Expires storage.Time
}

// hasEnded reports whether every token that r revokes has expired, by the clock of any broker.
func (r Revocation) hasEnded(now storage.Time) bool {
	if r.Expires != 0 {
		return time.Duration(now-r.Expires) >= clockMargin
	}
	return time.Duration(now-r.Time) >= RevocationLifetime
}

// revocations has the entries of each user, sorted by subject. States share its slices.
type revocations map[string][]Revocation

func (r revocations) search(user string, subject SubjectHash) (int, bool) {
	return slices.BinarySearchFunc(r[user], subject, func(entry Revocation, subject SubjectHash) int {
		return bytes.Compare(entry.Subject[:], subject[:])
	})
}

// FindRevocation returns the time of a subject's last revocation, or 0.
func (s *State) FindRevocation(user, subject string) storage.Time {
	if len(s.revoked[user]) == 0 { // spares most calls the hash
		return 0
	}
	if i, found := s.revoked.search(user, HashSubject(subject)); found {
		return s.revoked[user][i].Time
	}
	return 0
}

// isRevoked reports whether a caller has a token from before its subject's last revocation.
func (s *State) isRevoked(c Caller) bool {
	if c.Kind != ByToken {
		return false
	}
	last := s.FindRevocation(c.Name(), c.Subject)
	return last != 0 && last != c.afterRevocation
}

// SumRevocations returns a number that changes with each revocation. It is 0 before the first.
func (s *State) SumRevocations() (sum uint64) {
	for _, entries := range s.revoked {
		for _, entry := range entries {
			sum += uint64(entry.Time)
		}
	}
	return sum
}

// with returns the entries after a revocation, without those that have ended by its time.
func (r revocations) with(next Revocation) (revocations, error) {
	hasEnded := func(entry Revocation) bool { return entry.hasEnded(next.Time) }
	out, total := revocations{}, 0
	for user, entries := range r {
		if user == next.User || slices.ContainsFunc(entries, hasEnded) {
			entries = slices.DeleteFunc(slices.Clone(entries), hasEnded)
		}
		if len(entries) > 0 {
			out[user], total = entries, total+len(entries)
		}
	}
	_, isRepeated := out.search(next.User, next.Subject)
	if own := len(out[next.User]); !isRepeated && total >= manyRevocations && own >= assuredRevocations {
		return nil, refuseRevocation(next.User, own)
	}
	return out, out.put(next)
}

// put adds an entry to a slice that no published state shares.
func (r revocations) put(entry Revocation) error {
	i, found := r.search(entry.User, entry.Subject)
	hasUser := isUserName(entry.User) || entry.User == AdminKeyUser || (entry.User == oidcUser && entry.Expires != 0)
	switch {
	case entry.Time <= 0 || !hasUser:
		return invalid("a revocation needs a time and a valid user name")
	case found:
		// With an earlier time, the entry would end too soon, or match a token that was revoked.
		entry.Time = max(entry.Time, r[entry.User][i].Time+1)
		r[entry.User][i] = entry
	case len(r[entry.User]) >= MaxRevocations:
		return refuseRevocation(entry.User, MaxRevocations)
	default:
		r[entry.User] = slices.Insert(r[entry.User], i, entry)
	}
	return nil
}

func refuseRevocation(user string, count int) error {
	return fmt.Errorf("the user %s has revoked %d subjects or tokens in the last %d hours, and there is no room "+
		"for more: retry later, or revoke all its tokens by replacing its API key: %w",
		user, count, RevocationLifetime/time.Hour, storage.ErrTooLarge)
}

func (r revocations) records() (out []*intrav1.RevocationRecord) {
	for _, user := range slices.Sorted(maps.Keys(r)) {
		for _, entry := range r[user] {
			out = append(out, entry.record())
		}
	}
	return out
}

func (r Revocation) record() *intrav1.RevocationRecord {
	return &intrav1.RevocationRecord{
		User:    r.User,
		Subject: r.Subject[:],
		Time:    int64(r.Time),
		Expires: int64(r.Expires),
	}
}

func revocationOf(m *intrav1.RevocationRecord) (*Revocation, error) {
	if len(m.GetSubject()) != len(SubjectHash{}) {
		return nil, errMalformed
	}
	return &Revocation{
		User: m.GetUser(), Subject: SubjectHash(m.GetSubject()), Time: storage.Time(m.GetTime()),
		Expires: storage.Time(m.GetExpires()),
	}, nil
}

func revocationsOf(records []*intrav1.RevocationRecord) (out revocations, _ error) {
	for _, m := range records {
		if out == nil {
			out = revocations{}
		}
		if entry, err := revocationOf(m); err != nil || out.put(*entry) != nil {
			return nil, errMalformed
		}
	}
	return out, nil
}
