package manifests

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Rights has a digest of each user, credential, grant and ALLOW ACL of an access state, and its
// DENY ACLs. A cluster recovery revokes what a stale survivor has beyond them. Rights can grant
// nothing, so whoever can write to the bucket gains no access. tiering/manifest/FORMAT.md describes
// the object.
type Rights struct {
	// Version is that of the access state.
	Version uint64
	mode    access.Mode
	digests []uint64 // sorted
	denied  access.ACLs
}

const (
	rightsMagic = "MLRIGHT1"
	// denyingMagic starts an object that has DENY ACLs.
	denyingMagic = "MLRIGHT2"
)

func rightsKey(c storage.ClusterID) string { return c.String() + "/RIGHTS" }

func computeDigest(b []byte) uint64 {
	sum := sha256.Sum256(b)
	return binary.BigEndian.Uint64(sum[:])
}

// digestSecret covers the revoked subjects too. A survivor that has missed one therefore gets a new
// secret, which ends all tokens.
func digestSecret(st *access.State) uint64 {
	text := fmt.Appendf(nil, "secret %x", st.Secret().Bytes())
	if sum := st.SumRevocations(); sum != 0 {
		text = fmt.Appendf(text, " %d", sum)
	}
	return computeDigest(text)
}

func digestACL(a access.ACL) uint64 {
	return computeDigest(
		fmt.Appendf(nil, "acl %x %d %t %x %d", a.Principal, a.Resource, a.Prefixed, a.Name, a.Operation))
}

// filterUser returns the parts of a user whose digests keep accepts, or nil if it refuses the user.
func filterUser(u *access.User, keep func(digest uint64) bool) *access.User {
	lacks := func(format string, args ...any) bool {
		return !keep(computeDigest(fmt.Appendf([]byte(u.Name+"\n"), format, args...)))
	}
	if lacks("user") {
		return nil
	}
	out := *u
	out.Grants = dropFrom(u.Grants, func(g access.Grant) bool {
		return lacks("grant %d %x %x", g.Action, g.Name, g.Group)
	})
	out.Keys = dropFrom(u.Keys, func(k access.Key) bool { return lacks("key %x %d", k.Hash[:], int64(k.Expires)) })
	out.Claims = dropFrom(u.Claims, func(c string) bool { return lacks("claim %x", c) })
	out.Certificates = dropFrom(u.Certificates, func(c string) bool { return lacks("certificate %x", c) })
	// A digest of the verifier would allow guessing the password. A new password has a new salt.
	out.Passwords = dropFrom(u.Passwords, func(p access.Password) bool {
		allowsPlain := u.Plain == 0 || u.Plain == p.Mechanism
		return lacks("password %d %x", p.Mechanism, p.Salt) || (allowsPlain && lacks("plain %d", p.Mechanism))
	})
	return &out
}

func dropFrom[S ~[]E, E any](all S, drop func(E) bool) S {
	return slices.DeleteFunc(slices.Clone(all), drop)
}

// listDigests returns the value of Rights.digests.
func listDigests(st *access.State) []uint64 {
	digests := []uint64{digestSecret(st)}
	for _, u := range st.Users("") {
		filterUser(u, func(digest uint64) bool {
			digests = append(digests, digest)
			return true
		})
	}
	for _, a := range st.ACLs() {
		if !a.Deny {
			digests = append(digests, digestACL(a))
		}
	}
	slices.Sort(digests)
	return digests
}

func encodeRights(st *access.State) ([]byte, error) {
	out := []byte(rightsMagic)
	if denied := st.ACLs().Denying(); len(denied) > 0 {
		encoded, err := denied.Encode()
		if err != nil {
			return nil, fmt.Errorf("encode the DENY ACLs: %w", err)
		}
		out = binary.BigEndian.AppendUint64([]byte(denyingMagic), uint64(len(encoded)))
		out = append(out, encoded...)
	}
	for _, word := range append([]uint64{st.Version(), uint64(st.Mode())}, listDigests(st)...) {
		out = binary.BigEndian.AppendUint64(out, word)
	}
	return binary.BigEndian.AppendUint64(out, computeDigest(out)), nil
}

// cutDenied returns the DENY ACLs at the start of the object, and the words that follow them.
func cutDenied(file []byte) (denied access.ACLs, words []byte, ok bool) {
	if words, ok = bytes.CutPrefix(file, []byte(rightsMagic)); ok {
		return nil, words, true
	}
	body, ok := bytes.CutPrefix(file, []byte(denyingMagic))
	if !ok || len(body) < 8 {
		return nil, nil, false
	}
	size, body := binary.BigEndian.Uint64(body), body[8:]
	if size > uint64(len(body)) {
		return nil, nil, false
	}
	all, err := access.DecodeACLs(body[:size])
	return all.Denying(), body[size:], err == nil // an ALLOW ACL must never come from a bucket
}

func decodeRights(file []byte) (Rights, error) {
	denied, body, ok := cutDenied(file)
	if !ok || len(body) < 3*8 || len(body)%8 != 0 {
		return Rights{}, storage.ErrCorrupt
	}
	var words []uint64
	for word := range slices.Chunk(body, 8) {
		words = append(words, binary.BigEndian.Uint64(word))
	}
	version, mode, last := words[0], words[1], len(words)-1
	// A version that wrapped around to 0 would stand for an open cluster.
	if words[last] != computeDigest(file[:len(file)-8]) || version > math.MaxInt64 || mode > uint64(access.Enforce) {
		return Rights{}, storage.ErrCorrupt
	}
	return Rights{Version: version, mode: access.Mode(mode), digests: words[2:last], denied: denied}, nil
}

// writeRights overwrites the object, and can thus overtake another writer with a newer state. It
// therefore continues until the state after its write is the one that it wrote. Revocations of
// subjects may never pause, so after a few writes it leaves further ones to the next sync.
func (s *Service) writeRights(ctx context.Context, b objectstore.Bucket) error {
	const maxWrites = 3
	for writes, written := 0, uint64(0); ; writes++ {
		st, err := s.deps.ControlPlane.ReadState(ctx)
		if err != nil || st.Access.Version() == written {
			return err
		}
		if writes >= maxWrites && st.Access.UsersVersion() <= written {
			return nil
		}
		file, err := encodeRights(&st.Access)
		if err != nil {
			return err
		}
		_, err = b.Put(ctx, rightsKey(s.buckets.Cluster), objectstore.ContentOf(file),
			objectstore.PutOptions{Metadata: true})
		if err != nil {
			return err
		}
		written = st.Access.Version()
	}
}

// ReadRights returns what a cluster has last written to a bucket. Errors: storage.ErrCorrupt, and
// those of objectstore.
func ReadRights(ctx context.Context, b objectstore.Bucket, c storage.ClusterID) (Rights, error) {
	file, err := readWhole(ctx, b, rightsKey(c), 2*access.MaxStateBytes)
	if err != nil {
		return Rights{}, err
	}
	return decodeRights(file)
}

// readWhole returns up to limit bytes of an object.
func readWhole(ctx context.Context, b objectstore.Bucket, key string, limit int64) ([]byte, error) {
	body, _, err := b.Get(ctx, key, objectstore.Whole)
	if err != nil {
		return nil, err
	}
	file, err := io.ReadAll(io.LimitReader(body, limit))
	return file, errors.Join(err, body.Close())
}

func (r Rights) has(digest uint64) bool {
	_, found := slices.BinarySearch(r.digests, digest)
	return found
}

// DiffersOnlyInTokens reports whether r has revoked tokens since an older state, and has the same
// rights otherwise.
func (r Rights) DiffersOnlyInTokens(old *access.State) bool {
	digests := listDigests(old)
	missing := slices.DeleteFunc(slices.Clone(digests), r.has)
	return len(digests) == len(r.digests) && slices.Equal(missing, []uint64{digestSecret(old)}) &&
		r.mode == old.Mode() && slices.Equal(r.denied, old.ACLs().Denying())
}

// Restrict returns an older state without the rights that r lacks, with the DENY ACLs of both, and
// in the stricter of the two modes. It names the users and principals that it has changed. If the
// token secret was replaced, the state gets fresh.
func (r Rights) Restrict(old access.State, fresh access.Secret) (_ access.State, changed []string, _ error) {
	changes := []access.Change{{Mode: max(old.Mode(), r.mode)}}
	if !r.has(digestSecret(&old)) {
		changes[0].Secret = fresh
	}
	for _, u := range old.Users("") {
		if kept := filterUser(u, r.has); kept == nil || !kept.Equal(u) {
			changes = append(changes, access.Change{Delete: u.Name, Put: kept})
			changed = append(changed, u.Name)
		}
	}
	for _, a := range old.ACLs() {
		if !a.Deny && !r.has(digestACL(a)) {
			changes[0].DeleteACLs = append(changes[0].DeleteACLs, a)
			changed = append(changed, a.Principal)
		}
	}
	missed := dropFrom(r.denied, old.ACLs().Has)
	for _, a := range missed {
		changed = append(changed, a.Principal)
	}
	if len(missed) > 0 { // last, because the deletions make room
		changes = append(changes, access.Change{CreateACLs: missed})
	}
	changed = slices.Compact(changed) // the ACLs of a principal are adjacent
	next := old
	var err error
	for _, c := range changes {
		c.ExpectVersion = next.Version()
		if next, err = next.Apply(c); err != nil {
			return old, nil, err
		}
	}
	// With a lower version, a second recovery could apply r to users that are created later.
	record := next.Record()
	record.Version = max(record.GetVersion(), r.Version+1)
	next, err = access.StateOf(record)
	return next, changed, err
}
