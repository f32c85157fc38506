package gate

import (
	"math"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// ParsePasswords converts the passwords of a request. access.User.Validate checks them.
func ParsePasswords(m *v1.Passwords) (out []access.Password) {
	for _, v := range m.GetScram() {
		out = append(out, access.Password{
			Mechanism:  access.Mechanism(min(uint32(v.GetMechanism()), math.MaxUint8)),
			Iterations: v.GetIterations(),
			Salt:       string(v.GetSalt()), StoredKey: string(v.GetStoredKey()), ServerKey: string(v.GetServerKey()),
		})
	}
	return out
}

// PasswordsToProto is the inverse of ParsePasswords. It never returns nil.
func PasswordsToProto(passwords []access.Password) *v1.Passwords {
	m := &v1.Passwords{}
	for _, p := range passwords {
		m.Scram = append(m.Scram, &v1.ScramVerifier{
			Mechanism: v1.ScramMechanism(p.Mechanism), Iterations: p.Iterations,
			Salt: []byte(p.Salt), StoredKey: []byte(p.StoredKey), ServerKey: []byte(p.ServerKey),
		})
	}
	return m
}

// HideVerifiers returns a copy of a user for logs and screens, whose passwords have no salts or
// keys.
func HideVerifiers(u *v1.User) *v1.User {
	u = proto.CloneOf(u)
	for _, v := range u.GetPasswords().GetScram() {
		v.Salt, v.StoredKey, v.ServerKey = nil, nil, nil
	}
	return u
}
