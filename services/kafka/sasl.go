package kafka

import (
	"context"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/storage"
)

const (
	mechanismPlain, mechanismOAuth = "PLAIN", "OAUTHBEARER"

	maxSASLBytes = 64 << 10
	// maxSession keeps a distant expiry from overflowing in a client.
	maxSession = 24 * time.Hour
)

// session holds the credentials of a connection. The zero value is the anonymous user.
type session struct {
	credential   authorization
	password     *access.Proof
	certificates []*x509.Certificate // they count only until a sign-in with SASL

	mechanism string           // set between a handshake and the end of its authentication
	bareToken bool             // the handshake had version 0, so tokens come without a request header
	exchange  *access.Exchange // set between the two messages of SCRAM
}

// authorization presents a credential to the gate as an HTTP header.
type authorization string

func (a authorization) Get(name string) string {
	if name == "Authorization" {
		return string(a)
	}
	return ""
}

func chooseMechanism(
	ctx context.Context,
	c *Call,
	req *kmsg.SASLHandshakeRequest,
	res *kmsg.SASLHandshakeResponse,
) error {
	res.SupportedMechanisms = []string{mechanismPlain, mechanismOAuth, access.SHA256.String(), access.SHA512.String()}
	if slices.Contains(res.SupportedMechanisms, req.Mechanism) {
		c.conn.mechanism, c.conn.bareToken = req.Mechanism, req.Version == 0
	} else {
		res.ErrorCode, _ = c.Report(ctx, kerr.UnsupportedSaslMechanism)
	}
	return nil
}

func authenticate(
	ctx context.Context,
	c *Call,
	req *kmsg.SASLAuthenticateRequest,
	res *kmsg.SASLAuthenticateResponse,
) error {
	reply, expires, err := c.conn.signIn(ctx, string(req.SASLAuthBytes))
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		res.ErrorCode, res.ErrorMessage = c.Report(ctx, Fail(kerr.SaslAuthenticationFailed, "%s", denial.Text))
		c.hangUp = true
		return nil
	}
	res.SASLAuthBytes = []byte(reply)
	if expires != 0 {
		res.SessionLifetimeMillis = max(1, min(time.Until(time.Unix(0, int64(expires))), maxSession).Milliseconds())
	}
	return err // clients retry after a disconnect, but not after a failed authentication
}

// authenticateBare reads a token that follows a handshake of version 0.
func (c *conn) authenticateBare(ctx context.Context) error {
	var size [4]byte
	if err := c.readBody(size[:]); err != nil {
		return err
	}
	n := binary.BigEndian.Uint32(size[:])
	if n > maxSASLBytes {
		return limitRequest("SASL", maxSASLBytes).Exceeded(int(n))
	}
	return c.withCredentialMemory(ctx, int(n), func() error {
		token := make([]byte, n)
		if err := c.readBody(token); err != nil {
			return err
		}
		reply, _, err := c.signIn(ctx, string(token))
		if err != nil {
			return err
		}
		_, err = c.socket.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(reply))), reply...))
		return err
	})
}

// withCredentialMemory runs serve with n bytes of the guests' budget, as no user is known yet.
func (c *conn) withCredentialMemory(ctx context.Context, n int, serve func() error) error {
	var release func()
	if err := c.delayWhileOverloaded(ctx, func() (err error) {
		release, err = c.server.deps.Admission.ReserveCredential(c.peer, n)
		return err
	}); err != nil {
		return err
	}
	defer release()
	return serve()
}

// signIn takes one SASL message, and returns the reply. After the last one, the connection has the
// new credential, whose expiry it returns, or 0. After an error, the connection must end.
func (c *conn) signIn(ctx context.Context, message string) (reply string, expires storage.Time, err error) {
	for _, m := range access.Mechanisms() {
		if c.mechanism == m.String() && c.exchange == nil {
			if c.exchange, err = c.server.deps.Gate.StartSCRAM(m, message); err != nil {
				return "", 0, err
			}
			return c.exchange.Challenge, 0, nil
		}
	}
	route := c.server.apis[kmsg.SASLAuthenticate].route
	if c.exchange != nil {
		route = gate.SCRAMRoute
	}
	var next session
	connected, stop := c.whileConnected(ctx) // a client that has left must not take the attempts of others
	err = c.delayWhileOverloaded(connected, func() (err error) {
		next, reply, err = c.readCredential(ctx, message)
		return err
	})
	stop()
	if err != nil {
		return "", 0, err
	}
	c.session = next
	ctx, ticket, err := c.server.deps.Admission.Admit(ctx, c.describeCall(route))
	if err != nil {
		return "", 0, err
	}
	return reply, ticket.Expires(), ticket.End(ctx, nil)
}

// readCredential reads the last message of RFC 5802, RFC 4616 or RFC 7628. The user name of a key
// or token is ignored, because it identifies its user.
func (c *conn) readCredential(ctx context.Context, message string) (next session, reply string, err error) {
	switch parts := strings.SplitN(message, "\x00", 4); {
	case c.exchange != nil:
		next.password, reply, err = c.server.deps.Gate.FinishSCRAM(c.peer, c.exchange, message)
		return next, reply, err
	case c.mechanism == mechanismOAuth:
		_, rest, _ := strings.Cut(message, "\x01auth=")
		if value, _, ok := strings.Cut(rest, "\x01"); ok && value != "" {
			return session{credential: authorization(value)}, "", nil
		}
	case len(parts) != 3 || parts[2] == "":
	case access.IsBearer(parts[2]):
		return session{credential: authorization("Bearer " + parts[2])}, "", nil
	default:
		next.password, err = c.server.deps.Gate.CheckPassword(ctx, c.peer, parts[1], parts[2])
		return next, "", err
	}
	return next, "", access.Unauthenticated("the SASL exchange is malformed: send a password, an API key or a " +
		"token as the PLAIN password, or a key or token as the OAUTHBEARER token")
}
