package access

import (
	"encoding/asn1"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// Limits of a user's certificates, which are frozen with feature level 18.
const (
	MaxCertificates = 32
	MaxCertificate  = 1024 // bytes of one subject
)

// Subjects are stored and compared as text, so their form is frozen. It is that of Kafka's
// principals. pkix.Name.String names other attributes, and can change between versions of Go.
const (
	specials       = `,=+<>#;"\`
	valueCharacter = `(?:[^,=+<>#;"\\\x00-\x20\x7f]|\\[,=+<>#;"\\ ])`
	textValue      = `(?:` + valueCharacter + `(?: *` + valueCharacter + `)*)?`
	attributeForm  = `(?:(?:CN|C|L|ST|O|OU|STREET|DC|UID)=` + textValue + `|[0-9]+(?:\.[0-9]+)+=#[0-9a-f]+)`
)

var (
	subjectForm = regexp.MustCompile(`^` + attributeForm + `(?:[,+]` + attributeForm + `)*$`)
	keywords    = map[string]string{
		"2.5.4.3": "CN", "2.5.4.6": "C", "2.5.4.7": "L", "2.5.4.8": "ST", "2.5.4.9": "STREET", "2.5.4.10": "O",
		"2.5.4.11": "OU", "0.9.2342.19200300.100.1.25": "DC", "0.9.2342.19200300.100.1.1": "UID",
	}

	errExpiredCertificate = Unauthenticated("the client certificate has expired: renew it, and reconnect")
)

func validateSubject(subject string) error {
	if len(subject) > MaxCertificate || !utf8.ValidString(subject) || !subjectForm.MatchString(subject) {
		return invalid("certificate %s: want a subject of at most %d bytes as in Kafka's principals, such as "+
			"CN=billing,O=Acme, without `User:` and without spaces around , and =", Quote(subject), MaxCertificate)
	}
	return nil
}

type attribute struct {
	Type  asn1.ObjectIdentifier
	Value asn1.RawValue
}

// attributeSET is a relative distinguished name. Package asn1 requires the suffix.
type attributeSET []attribute

// ProveCertificate returns the proof of a verified client certificate, from the DER of its subject.
// Errors: *Denial.
func ProveCertificate(subject []byte, expires storage.Time) (*Proof, error) {
	var names []attributeSET
	if _, err := asn1.Unmarshal(subject, &names); err != nil || len(names) == 0 {
		return nil, Unauthenticated("the client certificate has no subject: issue one with a common name")
	}
	var parts []string
	for _, name := range slices.Backward(names) {
		values := make([]string, len(name))
		for i, a := range name {
			values[i] = a.format()
		}
		parts = append(parts, strings.Join(values, "+"))
	}
	return &Proof{Kind: ByCertificate, Subject: strings.Join(parts, ","), Expires: expires}, nil
}

// format follows RFC 2253.
func (a attribute) format() string {
	keyword, text := keywords[a.Type.String()], ""
	if _, err := asn1.Unmarshal(a.Value.FullBytes, &text); keyword == "" || err != nil || !utf8.ValidString(text) ||
		strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r == 0x7f }) {
		return fmt.Sprintf("%s=#%x", a.Type, a.Value.FullBytes)
	}
	out := []byte(keyword + "=")
	first, end := len(text)-len(strings.TrimLeft(text, " ")), len(strings.TrimRight(text, " "))
	for i, c := range []byte(text) {
		if strings.IndexByte(specials, c) >= 0 || i < first || i >= end {
			out = append(out, '\\')
		}
		out = append(out, c)
	}
	return string(out)
}

func (s *State) identifyCertificate(subject string) ([]*User, error) {
	if u := s.bySubject[subject]; u != nil {
		return []*User{u}, nil
	}
	// Not Quote, which would double the backslashes. A subject has no ASCII control characters.
	return nil, Unauthenticated("the client certificate `%.*s` belongs to no user: ask an admin to add it with "+
		"`malachi user grant USER --certificate`", MaxCertificate, subject)
}
