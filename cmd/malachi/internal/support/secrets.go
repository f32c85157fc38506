package support

import (
	"bytes"
	"cmp"
	"regexp"
	"slices"
	"strings"
)

const removed = "[removed]"

// minSecretLength keeps short environment values from redacting ordinary words.
const minSecretLength = 6

// secretKeyPattern matches the names of keys with secret values.
const secretKeyPattern = `(?:secret|passw(?:or)?d|passphrase|token|signature|credential|api[_-]?key|account_?key|private_?key|access_?key(?:_?id)?)[a-z_-]*`

var (
	secretName = regexp.MustCompile(`(?i)SECRET|PASSW|PASSPHRASE|TOKEN|CREDENTIAL|_KEY|APIKEY|_HEADERS`)
	// patterns match likely secrets, and err on the side of redacting. The first capture group is
	// kept.
	patterns = []*regexp.Regexp{
		regexp.MustCompile(
			`(?s)(-----BEGIN [A-Z ]*PRIVATE KEY(?: BLOCK)?-----)(?:.*?-----END [A-Z ]*PRIVATE KEY(?: BLOCK)?-----|[A-Za-z0-9+/=\\\s]*)`,
		),
		// A key whose start was truncated.
		regexp.MustCompile(`\A()[A-Za-z0-9+/=\\\s]*-----END [A-Z ]*PRIVATE KEY(?: BLOCK)?-----`),
		regexp.MustCompile(`(://)[^/\s:@"]*:[^\s"]+@`),
		regexp.MustCompile(`(://)[^/\s@"?#]+@`),
		regexp.MustCompile(`(?i)((?:authorization|cookie)["']?\s*[:=]\s*["']?(?:(?:bearer|basic)\s+)?)[^\r\n"']+`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `\\"\s*[:=]\s*\\")[^"\\]*`), // escaped JSON in a log line
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*[:=]\s*")(?:[^"\\]|\\.)*`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*[:=]\s*')[^'\r\n]*`),
		regexp.MustCompile(`(?i)(` + secretKeyPattern + `["']?\s*(?:[:=]|%3[ad])\s*["']?)[^\s"',;&]+`),
		regexp.MustCompile(`(?i)(--[a-z-]*(?:secret|passw(?:or)?d|passphrase|token)[a-z-]*\s+)[^\s"']+`),
		regexp.MustCompile(`(?i)([?&]sig=)[^\s"'&]+`),
		regexp.MustCompile(`()\b(?:AKIA|ASIA)[0-9A-Z]{16}\b`),
		regexp.MustCompile(`(ml[kt]_)[\w-]{24,}`),              // an API key or token, even if truncated
		regexp.MustCompile(`()\beyJ[\w-]{8,}\.[\w-]+\.[\w-]*`), // a JSON Web Token
	}
)

// secrets lists the values to redact, longest first because one can be a prefix of another.
type secrets [][]byte

// collectSecrets returns the values of environment variables with secret-like names, and the values
// of NAME=VALUE lists within them.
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

// redact removes known and likely secrets from text.
func (s secrets) redact(text []byte) []byte {
	for _, secret := range s {
		text = bytes.ReplaceAll(text, secret, []byte(removed))
	}
	for _, p := range patterns {
		text = p.ReplaceAll(text, []byte("${1}"+removed))
	}
	return text
}
