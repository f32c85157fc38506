package access

import (
	"fmt"
	"math"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

var errMalformed = fmt.Errorf("malformed access record: %w", storage.ErrCorrupt)

// Record returns the change as it is stored in the Raft log.
func (c Change) Record() *intrav1.ChangeAccess {
	r := &intrav1.ChangeAccess{
		ExpectVersion: c.ExpectVersion, Delete: c.Delete, Mode: uint32(c.Mode), Secret: c.Secret.Bytes(),
		CreateAcls: aclRecords(c.CreateACLs), DeleteAcls: aclRecords(c.DeleteACLs),
	}
	if c.Put != nil {
		r.Put = c.Put.record()
	}
	if c.Revoke != nil {
		r.Revoke = c.Revoke.record()
	}
	return r
}

// ChangeOf is the inverse of Change.Record. Errors: storage.ErrCorrupt.
func ChangeOf(r *intrav1.ChangeAccess) (c Change, err error) {
	c = Change{ExpectVersion: r.GetExpectVersion(), Delete: r.GetDelete(), Mode: Mode(clampToByte(r.GetMode()))}
	c.CreateACLs, c.DeleteACLs = aclsOf(r.GetCreateAcls()), aclsOf(r.GetDeleteAcls())
	if c.Secret, err = SecretOf(r.GetSecret()); err == nil && r.GetPut() != nil {
		c.Put, err = userOf(r.GetPut())
	}
	if err == nil && r.GetRevoke() != nil {
		c.Revoke, err = revocationOf(r.GetRevoke())
	}
	return c, err
}

// Record returns the state as it is stored in a snapshot, or nil if it has never changed.
func (s *State) Record() *intrav1.AccessRecord {
	if s.version == 0 {
		return nil
	}
	r := &intrav1.AccessRecord{Version: s.version, Mode: uint32(s.mode), Secret: s.secret.Bytes()}
	for _, u := range s.users {
		r.Users = append(r.Users, u.record())
	}
	r.Acls, r.Revocations = aclRecords(s.acls), s.revoked.records()
	r.TrailingRevocations = s.trailingRevocations
	return r
}

// StateOf is the inverse of State.Record. Errors: storage.ErrCorrupt.
func StateOf(r *intrav1.AccessRecord) (State, error) {
	secret, err := SecretOf(r.GetSecret())
	if err != nil || r.GetMode() > uint32(Enforce) || r.GetTrailingRevocations() > r.GetVersion() {
		return State{}, errMalformed
	}
	s := State{
		version: r.GetVersion(), mode: Mode(r.GetMode()), secret: secret,
		trailingRevocations: r.GetTrailingRevocations(),
	}
	for _, stored := range r.GetUsers() {
		u, err := userOf(stored)
		if err != nil || s.User(u.Name) != nil || u.Version > s.version || s.add(u.sorted()) != nil {
			return State{}, errMalformed
		}
	}
	if s.changeACLs(aclsOf(r.GetAcls()), nil) != nil {
		return State{}, errMalformed
	}
	if s.revoked, err = revocationsOf(r.GetRevocations()); err != nil {
		return State{}, err
	}
	return s, nil
}

// Bytes returns the secret, or nil if there is none.
func (s Secret) Bytes() []byte {
	if s == (Secret{}) {
		return nil
	}
	return s[:]
}

// SecretOf is the inverse of Secret.Bytes. Errors: storage.ErrCorrupt.
func SecretOf(b []byte) (s Secret, _ error) {
	if n := copy(s[:], b); len(b) != 0 && (n != len(b) || n != len(s)) {
		return Secret{}, errMalformed
	}
	return s, nil
}

func (u *User) record() *intrav1.UserRecord {
	r := &intrav1.UserRecord{
		Name: u.Name, Version: u.Version, Grants: u.Grants.records(), Claims: u.Claims,
		WriteRate: u.Limits.WriteRate, ReadRate: u.Limits.ReadRate, OpenCalls: u.Limits.OpenCalls,
		Ranges: u.Limits.Ranges, Certificates: u.Certificates, Plain: uint32(u.Plain),
	}
	for _, p := range u.Passwords {
		r.Passwords = append(r.Passwords, &intrav1.PasswordRecord{
			Mechanism: uint32(p.Mechanism), Iterations: p.Iterations,
			Salt: []byte(p.Salt), StoredKey: []byte(p.StoredKey), ServerKey: []byte(p.ServerKey),
		})
	}
	for _, k := range u.Keys {
		r.Keys = append(r.Keys, &intrav1.KeyRecord{Hash: k.Hash[:], Expires: int64(k.Expires)})
	}
	return r
}

func userOf(r *intrav1.UserRecord) (*User, error) {
	u := &User{
		Name: r.GetName(), Version: r.GetVersion(), Grants: grantsOf(r.GetGrants()), Claims: r.GetClaims(),
		Limits: Limits{
			WriteRate: r.GetWriteRate(), ReadRate: r.GetReadRate(), OpenCalls: r.GetOpenCalls(), Ranges: r.GetRanges(),
		},
		Certificates: r.GetCertificates(), Plain: Mechanism(clampToByte(r.GetPlain())),
	}
	for _, p := range r.GetPasswords() {
		u.Passwords = append(u.Passwords, Password{
			Mechanism: Mechanism(clampToByte(p.GetMechanism())), Iterations: p.GetIterations(),
			Salt: string(p.GetSalt()), StoredKey: string(p.GetStoredKey()), ServerKey: string(p.GetServerKey()),
		})
	}
	for _, k := range r.GetKeys() {
		if len(k.GetHash()) != len(KeyHash{}) {
			return nil, errMalformed
		}
		u.Keys = append(u.Keys, Key{Hash: KeyHash(k.GetHash()), Expires: storage.Time(k.GetExpires())})
	}
	return u, nil
}

func (gs Grants) records() (out []*intrav1.GrantRecord) {
	for _, g := range gs {
		out = append(out, &intrav1.GrantRecord{Action: uint32(g.Action), Name: g.Name, Group: g.Group})
	}
	return out
}

func grantsOf(records []*intrav1.GrantRecord) (out Grants) {
	for _, r := range records {
		out = append(out, Grant{Action: Action(clampToByte(r.GetAction())), Name: r.GetName(), Group: r.GetGroup()})
	}
	return out
}

func aclRecords(all []ACL) (out []*intrav1.AclRecord) {
	for _, a := range all {
		out = append(out, &intrav1.AclRecord{
			Principal: a.Principal, Resource: uint32(a.Resource), Prefixed: a.Prefixed, Name: a.Name,
			Operation: uint32(a.Operation), Deny: a.Deny,
		})
	}
	return out
}

func aclsOf(records []*intrav1.AclRecord) (out []ACL) {
	for _, r := range records {
		out = append(out, ACL{
			Principal: r.GetPrincipal(), Resource: Resource(clampToByte(r.GetResource())), Prefixed: r.GetPrefixed(),
			Name: r.GetName(), Operation: Operation(clampToByte(r.GetOperation())), Deny: r.GetDeny(),
		})
	}
	return out
}

// Encode returns the ACLs as an AccessRecord that has nothing else.
func (as ACLs) Encode() ([]byte, error) {
	return proto.Marshal(&intrav1.AccessRecord{Acls: aclRecords(as)})
}

// DecodeACLs is the inverse of ACLs.Encode. Errors: storage.ErrCorrupt.
func DecodeACLs(encoded []byte) (ACLs, error) {
	var r intrav1.AccessRecord
	if proto.Unmarshal(encoded, &r) != nil {
		return nil, errMalformed
	}
	s, err := StateOf(&r)
	return s.acls, err
}

// clampToByte keeps an unknown enum value unknown, where truncation could make it valid.
func clampToByte(n uint32) uint8 { return uint8(min(n, math.MaxUint8)) }
