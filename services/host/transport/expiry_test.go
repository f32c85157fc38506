package transport

import (
	"crypto/rand"
	"crypto/x509"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// reissue returns a certificate for the name and key of a, with another issuer and expiry.
func (a *authority) reissue(by *authority, until time.Time) []byte {
	template := *a.cert
	template.NotAfter = until
	raw, err := x509.CreateCertificate(rand.Reader, &template, by.cert, &a.key.PublicKey, by.key)
	if err != nil {
		a.t.Fatal(err)
	}
	return pemOf("CERTIFICATE", raw)
}

func TestExpiryIsWhenVerificationFirstFails(t *testing.T) {
	soon := time.Now().Add(time.Hour).Truncate(time.Second)
	past := soon.Add(-2 * time.Hour)
	ca, other := newAuthority(t), newAuthority(t)
	leaf, key := ca.sign(want{})
	short, otherShort := ca.reissue(ca, soon), other.reissue(other, soon)
	write := func(content []byte) string {
		if content == nil {
			return ""
		}
		path := filepath.Join(t.TempDir(), "file.pem")
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for name, c := range map[string]struct {
		issuers, roots, clients []byte
		end                     time.Time
		kind                    string
	}{
		"root":              {nil, short, nil, soon, "issuing CA"},
		"intermediate":      {ca.reissue(other, soon), other.pem(), nil, soon, "issuing CA"},
		"no CA file":        {ca.reissue(other, soon), nil, nil, soon, "issuing CA"},
		"client CA":         {nil, ca.pem(), slices.Concat(ca.pem(), otherShort), soon, "client CA"},
		"expired client CA": {nil, ca.pem(), slices.Concat(ca.pem(), other.reissue(other, past)), past, "client CA"},
		"renewed root":      {nil, slices.Concat(short, ca.pem()), nil, farOff, "broker"},
		"unused root":       {nil, slices.Concat(otherShort, ca.pem()), nil, farOff, "broker"},
		"renewed client CA": {nil, ca.pem(), slices.Concat(otherShort, other.pem()), farOff, "broker"},
	} {
		s := mustOpen(t, Files{
			Cert: write(
				slices.Concat(leaf, c.issuers),
			),
			Key:      write(key),
			CA:       write(c.roots),
			ClientCA: write(c.clients),
		}, Deps{})
		if !s.NotAfter().Equal(c.end) || !strings.Contains(s.FirstToExpire(), c.kind) {
			t.Errorf("%s: %s expires on %v", name, s.FirstToExpire(), s.NotAfter())
		}
	}
}
