package kafka

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/storage"
)

const (
	mechanismPlain, mechanismOAuth = "PLAIN", "OAUTHBEARER"

	maxSASLBytes = 64 << 10
	// maxSession keeps a distant expiry from overflowing in a client.
	maxSession = 24 * time.Hour
)

// session is the SASL state of a connection. The zero value is the anonymous user.
type session struct {
	credential authorization
	mechanism  string // set between a handshake and its authentication
	bareToken  bool   // the handshake had version 0, so the token comes without a request header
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
	res.SupportedMechanisms = []string{mechanismPlain, mechanismOAuth}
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
	expires, err := c.conn.signIn(ctx, req.SASLAuthBytes)
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		res.ErrorCode, res.ErrorMessage = c.Report(ctx, Fail(kerr.SaslAuthenticationFailed, "%s", denial.Text))
		c.hangUp = true
		return nil
	}
	if expires != 0 {
		res.SessionLifetimeMillis = max(1, min(time.Until(time.Unix(0, int64(expires))), maxSession).Milliseconds())
	}
	return err // clients retry after a disconnect, but not after a failed authentication
}

// authenticateBare reads the token that follows a handshake of version 0.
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
		if _, err := c.signIn(ctx, token); err != nil {
			return err
		}
		_, err := c.socket.Write(make([]byte, len(size))) // an empty token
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

// signIn adopts the credential in a SASL message, and returns its expiry, or 0. After an error, the
// connection must end.
func (c *conn) signIn(ctx context.Context, message []byte) (expires storage.Time, _ error) {
	credential, err := parseCredential(c.mechanism, string(message))
	if err != nil {
		return 0, err
	}
	c.session = session{credential: credential}
	ctx, ticket, err := c.server.deps.Admission.Admit(ctx, c.describeCall(c.server.apis[kmsg.SASLAuthenticate].route))
	if err != nil {
		return 0, err
	}
	return ticket.Expires(), ticket.End(ctx, nil)
}

// parseCredential reads a message of RFC 4616 or RFC 7628. It ignores the user names, because the
// credential identifies its user.
func parseCredential(mechanism, message string) (authorization, error) {
	switch mechanism {
	case mechanismPlain:
		if parts := strings.SplitN(message, "\x00", 4); len(parts) == 3 && parts[2] != "" {
			return authorization("Bearer " + parts[2]), nil
		}
	case mechanismOAuth:
		_, rest, _ := strings.Cut(message, "\x01auth=")
		if value, _, ok := strings.Cut(rest, "\x01"); ok && value != "" {
			return authorization(value), nil
		}
	}
	return "", access.Unauthenticated("the SASL exchange is malformed: " +
		"send an API key or token as the PLAIN password or as the OAUTHBEARER token")
}
