package transport

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"maps"
	"slices"
	"time"
)

// expiry is when verification first fails, and which certificate causes that.
type expiry struct {
	at   time.Time
	name string
}

// NotAfter returns when a certificate in use, one of its issuers or a client CA expires,
// whichever is first. The files on disk may differ from those in use.
func (s *Source) NotAfter() time.Time { return s.firstExpiry().at }

// FirstToExpire names the certificate that expires at NotAfter.
func (s *Source) FirstToExpire() string { return s.firstExpiry().name }

func (s *Source) firstExpiry() expiry {
	own := s.current.Load().expiry
	if s.public != nil && s.public.NotAfter().Before(own.at) {
		return s.public.firstExpiry()
	}
	return own
}

// warnIfExpiring logs a daily warning when a certificate is about to expire.
func (s *Source) warnIfExpiring() {
	now, end := s.deps.Now(), s.current.Load().expiry
	if end.at.Sub(now) < expiryWarning && now.Sub(s.lastExpiryWarning) >= 24*time.Hour {
		s.lastExpiryWarning = now
		s.deps.Logger.Warn("the TLS certificate in use expires soon or has expired: renew it",
			"certificate", s.files.Cert, "expiring", end.name, "until", end.at.UTC().Format(time.RFC3339))
	}
}

func (s *Source) findExpiry(m *material, clientCAs []byte) expiry {
	first, kind := findChainEnd(m, s.deps.Now()), "the issuing CA"
	if first.Equal(m.cert.Leaf) {
		kind = "the broker's certificate"
		if s.isPublic {
			kind = "the public certificate"
		}
	}
	if ca := findClientCAEnd(clientCAs); ca != nil && ca.NotAfter.Before(first.NotAfter) {
		first, kind = ca, "the client CA"
	}
	return expiry{first.NotAfter, fmt.Sprintf("%s %.100q", kind, first.Subject.String())}
}

func compareEnds(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// parseChain returns the certificates that the broker presents, and a pool of the issuers in them.
func (m *material) parseChain() (shown []*x509.Certificate, issuers *x509.CertPool) {
	shown, issuers = []*x509.Certificate{m.cert.Leaf}, x509.NewCertPool()
	for _, raw := range m.cert.Certificate[1:] {
		if c, err := x509.ParseCertificate(raw); err == nil {
			shown = append(shown, c)
			issuers.AddCert(c)
		}
	}
	return shown, issuers
}

// findChainEnd returns the certificate whose expiry breaks the broker's longest-lived chain. A CA
// that has been renewed, or that signs nothing here, does not count.
func findChainEnd(m *material, now time.Time) *x509.Certificate {
	shown, issuers := m.parseChain()
	chains, err := m.cert.Leaf.Verify(x509.VerifyOptions{Roots: m.roots, Intermediates: issuers, CurrentTime: now})
	if err != nil { // without a CA file, only the clients may know the root
		return slices.MinFunc(shown, compareEnds)
	}
	ends := make([]*x509.Certificate, len(chains))
	for i, chain := range chains {
		ends[i] = slices.MinFunc(chain, compareEnds)
	}
	return slices.MaxFunc(ends, compareEnds)
}

// findClientCAEnd returns the first CA of a PEM file to expire without a renewal, even if it has
// expired already, because any of them may have users. It returns nil for an empty file.
func findClientCAEnd(file []byte) *x509.Certificate {
	newest := map[string]*x509.Certificate{}
	for block, rest := pem.Decode(file); block != nil; block, rest = pem.Decode(rest) {
		ca, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			continue
		}
		identity := string(ca.RawSubject) + string(ca.RawSubjectPublicKeyInfo)
		if known := newest[identity]; known == nil || ca.NotAfter.After(known.NotAfter) {
			newest[identity] = ca
		}
	}
	if len(newest) == 0 {
		return nil
	}
	return slices.MinFunc(slices.Collect(maps.Values(newest)), compareEnds)
}
