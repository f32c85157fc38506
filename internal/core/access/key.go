package access

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"hash/crc32"
	"strings"
)

// Prefixes let people and secret scanners recognize credentials.
const (
	KeyPrefix   = "mlk_"
	TokenPrefix = "mlt_"
	hashPrefix  = "sha256:"
)

// keyLength covers the prefix, and 32 random bytes and their CRC-32 in hex.
const keyLength = len(KeyPrefix) + 2*(32+4)

// KeyHash is the SHA-256 of the text of an API key. A key has 256 random bits, so its hash needs no
// salt and is not a secret.
type KeyHash [sha256.Size]byte

// NewKey returns the API key made of random bytes.
func NewKey(random [32]byte) string {
	return KeyPrefix + hex.EncodeToString(binary.BigEndian.AppendUint32(random[:], crc32.ChecksumIEEE(random[:])))
}

// HashKey validates an API key and returns its hash. Errors: storage.ErrInvalid, without the key.
func HashKey(key string) (KeyHash, error) {
	switch {
	case strings.HasPrefix(key, hashPrefix):
		return KeyHash{}, invalid("this is the hash of a key: use the key itself, which starts with %s", KeyPrefix)
	case !strings.HasPrefix(key, KeyPrefix):
		return KeyHash{}, invalid("not an API key, which starts with %s", KeyPrefix)
	case len(key) != keyLength:
		return KeyHash{}, invalid("the API key has %d characters instead of %d: copy it again", len(key), keyLength)
	}
	var (
		text [keyLength]byte
		raw  [32 + 4]byte
	)
	copy(text[:], key)
	_, err := hex.Decode(raw[:], text[len(KeyPrefix):])
	if err != nil || crc32.ChecksumIEEE(raw[:32]) != binary.BigEndian.Uint32(raw[32:]) {
		return KeyHash{}, invalid("the checksum of the API key is wrong: copy it again")
	}
	return sha256.Sum256(text[:]), nil
}

// CheckCredential lets a client refuse to send a damaged key or some other secret. It accepts valid
// API keys, and whatever looks like a token or a JWT. Errors: those of HashKey.
func CheckCredential(text string) error {
	if strings.HasPrefix(text, TokenPrefix) || (strings.HasPrefix(text, "eyJ") && strings.Count(text, ".") == 2) {
		return nil
	}
	_, err := HashKey(text)
	return err
}

// ParseKeyHash is the inverse of KeyHash.String. Errors: storage.ErrInvalid, without the input,
// which may be a key.
func ParseKeyHash(s string) (KeyHash, error) {
	if s = strings.TrimSpace(s); strings.Contains(s, KeyPrefix) {
		return KeyHash{}, invalid("this is a secret key: give its hash, which starts with %s", hashPrefix)
	}
	digits, ok := strings.CutPrefix(s, hashPrefix)
	raw, err := hex.DecodeString(digits)
	if !ok || err != nil || len(raw) != sha256.Size {
		return KeyHash{}, invalid("want a key hash as printed by `malachi key new`: %s and 64 hex digits", hashPrefix)
	}
	return KeyHash(raw), nil
}

// String returns "sha256:" and the hash in hex.
func (h KeyHash) String() string { return hashPrefix + hex.EncodeToString(h[:]) }

// ID returns the short name of the key in lists and logs.
func (h KeyHash) ID() string { return hex.EncodeToString(h[:4]) }

// minSecretLength distinguishes a credential from a name that happens to have its prefix.
const minSecretLength = 48

// Redact replaces the API keys and tokens in text that came from a caller.
func Redact(text string) string {
	const alphabet = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_"
	for _, prefix := range []string{KeyPrefix, TokenPrefix} {
		if !strings.Contains(text, prefix) {
			continue
		}
		var out strings.Builder
		for {
			before, after, found := strings.Cut(text, prefix)
			out.WriteString(before)
			if !found {
				break
			}
			out.WriteString(prefix)
			text = strings.TrimLeft(after, alphabet)
			if secret := after[:len(after)-len(text)]; len(secret) < minSecretLength {
				out.WriteString(secret)
			} else {
				out.WriteString("[redacted]")
			}
		}
		text = out.String()
	}
	return text
}

// Quote makes a caller's text safe for messages: redacted, shortened and escaped.
func Quote(text string) string { return fmt.Sprintf("%.300q", Redact(text)) }
