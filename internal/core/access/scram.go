package access

import (
	"crypto/hmac"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"strings"
)

// maxFirstMessage bounds what an Exchange keeps of a caller that has not signed in.
const maxFirstMessage = 1024

var errMalformedSCRAM = Unauthenticated("the SCRAM message is malformed, too long, or requires channel binding")

// Exchange is the server's side of a SCRAM exchange (RFC 5802) after the client's first message. It
// is immutable.
type Exchange struct {
	// Name is the user name that the client claims.
	Name string
	// Challenge is the server's first message.
	Challenge string

	header, bare string // the two parts of the client's first message
	nonce        string
	password     Password
	refusal      *Proof
}

// StartSCRAM reads a client's first message. nonce must be random text without a comma. An unknown
// user gets a challenge too. The authorization identity and extensions are ignored. Errors:
// *Denial.
func (s *State) StartSCRAM(m Mechanism, message, nonce string) (*Exchange, error) {
	if len(message) > maxFirstMessage {
		return nil, errMalformedSCRAM
	}
	parts := strings.Split(message, ",")
	if len(parts) < 4 || (parts[0] != "n" && parts[0] != "y") {
		return nil, errMalformedSCRAM
	}
	name, hasName := strings.CutPrefix(parts[2], "n=")
	clientNonce, hasNonce := strings.CutPrefix(parts[3], "r=")
	if !hasName || !hasNonce || clientNonce == "" {
		return nil, errMalformedSCRAM
	}
	e := &Exchange{
		Name: strings.NewReplacer("=2C", ",", "=3D", "=").Replace(name), nonce: clientNonce + nonce,
		header: parts[0] + "," + parts[1] + ",", bare: strings.Join(parts[2:], ","),
	}
	e.password, e.refusal = s.findPassword(e.Name, m), s.RefusePassword(e.Name)
	e.Challenge = fmt.Sprintf("r=%s,s=%s,i=%d", e.nonce, encodeBase64(e.password.Salt), e.password.Iterations)
	return e, nil
}

// Finish checks the client's final message, and returns the server's. After a failure, that is
// empty, and Identify refuses the proof.
func (e *Exchange) Finish(message string) (_ *Proof, reply string) {
	m := e.password.Mechanism
	signed, encoded, _ := strings.Cut(message, ",p=")
	rest, bound := strings.CutPrefix(signed, "c="+encodeBase64(e.header)+",r=")
	nonce, _, _ := strings.Cut(rest, ",")
	key, err := base64.StdEncoding.DecodeString(encoded)
	// librdkafka before 2.6.1 repeats its own nonce in front.
	if !bound || !strings.HasSuffix(nonce, e.nonce) || err != nil || len(key) != m.newHash().Size() {
		return e.refusal, ""
	}
	transcript := e.bare + "," + e.Challenge + "," + signed
	subtle.XORBytes(key, key, m.sign([]byte(e.password.StoredKey), transcript))
	if !hmac.Equal(m.digest(key), []byte(e.password.StoredKey)) {
		return e.refusal, ""
	}
	proof, success := *e.refusal, *e.refusal.login
	proof.login, success.matched = &success, e.password
	return &proof, "v=" + encodeBase64(string(m.sign([]byte(e.password.ServerKey), transcript)))
}

func encodeBase64(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }
