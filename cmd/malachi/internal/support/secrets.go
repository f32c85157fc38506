package support

import (
	"bytes"
	"cmp"
	"regexp"
	"slices"
	"strings"
)

const removed = "[removed]"

// minSecretLength is what a value of the environment needs to be taken for a secret: shorter ones would take words out.
const minSecretLength = 6

// secretKeyPattern is how what stands behind it is called where it is secret.
const secretKeyPattern = `(?:secret|passw(?:or)?d|passphrase|token|signature|credential|api[_-]?key|account_?key|private_?key|access_?key(?:_?id)?)[a-z_-]*`

var (
	secretName = regexp.MustCompile(`(?i)SECRET|PASSW|PASSPHRASE|TOKEN|CREDENTIAL|_KEY|APIKEY|_HEADERS`)
	// patterns find what looks like a secret; the first group stays. They rather take too much.
	patterns = []*regexp.Regexp{
		regexp.MustCompile(`(?s)(-----BEGIN [A-Z ]*PRIVATE KEY(?: BLOCK)?-----)(?:.*?-----END [A-Z ]*PRIVATE KEY(?: BLOCK)?-----|[A-Za-z0-9+/=\\\s]*)`),
		regexp.MustCompile(`\A()[A-Za-z0-9+/=\\\s]*-----END [A-Z ]*PRIVATE KEY(?: BLOCK)?-----`), // of which the beginning was cut off
		regexp.MustCompile(`(://)[^/\s:@"]*:[^\s"]+@`),
		regexp.MustCompile(`(://)[^/\s@"?#]+@`),
		regexp.MustCompile(`(?i)((?:authorization|cookie)["']?\s*[:=]\s*["']?(?:(?:bearer|basic)\s+)?)[^\r\n"']+`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `\\"\s*[:=]\s*\\")[^"\\]*`), // JSON in a text of a log
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*[:=]\s*")(?:[^"\\]|\\.)*`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*[:=]\s*')[^'\r\n]*`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*(?:[:=]|%3[ad])\s*["']?)[^\s"',;&]+`),
		regexp.MustCompile(`(?i)(--[a-z-]*(?:secret|passw(?:or)?d|passphrase|token)[a-z-]*\s+)[^\s"']+`),
		regexp.MustCompile(`(?i)([?&]sig=)[^\s"'&]+`),
		regexp.MustCompile(`()\b(?:AKIA|ASIA)[0-9A-Z]{16}\b`),
		regexp.MustCompile(`()\beyJ[\w-]{8,}\.[\w-]+\.[\w-]*`), // a JSON Web Token
	}
)

// secrets are values that must not leave this machine, the longest first: one may begin as another.
type secrets [][]byte

// collectSecrets are the values of the environment's variables whose names say that they are secret, and what stands in them as NAME=VALUE,NAME=VALUE.
func collectSecrets(environ []string) (out secrets) {
	for _, pair := range environ {
		name, value, _ := strings.Cut(pair, "=")
		if !secretName.MatchString(name) {
			continue
		}
		parts := []string{value}
		for part := range strings.SplitSeq(value, ",") {
			if _, inner, ok := strings.Cut(part, "="); ok {
				parts = append(parts, strings.TrimSpace(inner))
			}
		}
		for _, p := range parts {
			if len(p) >= minSecretLength {
				out = append(out, []byte(p))
			}
		}
	}
	slices.SortFunc(out, func(a, b []byte) int { return cmp.Compare(len(b), len(a)) })
	return out
}

// redact takes out known secrets, and what looks like one.
func (s secrets) redact(text []byte) []byte {
	for _, secret := range s {
		text = bytes.ReplaceAll(text, secret, []byte(removed))
	}
	for _, p := range patterns {
		text = p.ReplaceAll(text, []byte("${1}"+removed))
	}
	return text
}
