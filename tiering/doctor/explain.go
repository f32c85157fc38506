package doctor

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/url"
	"strings"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// Explain formats a bucket error as one line with a suggested fix.
func Explain(err error) string {
	const none = "there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, " +
		"or give this machine a role"
	if file, ok := errors.AsType[*secretfile.Error](err); ok {
		return oneLine(file.Error())
	}
	e, ok := errors.AsType[*objectstore.Error](err)
	switch {
	case !ok && errors.Is(err, objectstore.ErrDenied):
		return none
	case !ok:
		return oneLine(err.Error())
	}
	switch {
	case e.Advice != "":
		return e.Advice + " (" + rootCause(err) + ")"
	case e.Code == objectstore.CodeClockSkew:
		return "the store rejects requests because this machine's clock is more than 15 minutes from its own: " +
			"synchronize it with NTP"
	case e.Code == objectstore.CodeExpiredToken:
		return "the credentials have expired: get new ones"
	case errors.Is(err, objectstore.ErrNoBucket):
		return "there is no such bucket: create it, or correct its name in the URL"
	case e.Code == "SignatureDoesNotMatch":
		return "the store does not accept the credentials: check AWS_SECRET_ACCESS_KEY, " +
			"and that no proxy rewrites signed headers such as Host (" + rootCause(err) + ")"
	case e.Code == "InvalidAccessKeyId", e.Code == "XAdminUserNotFound":
		return "the store does not accept the credentials: check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (" +
			rootCause(err) + ")"
	case e.Code == objectstore.CodeArchived:
		return rootCause(err)
	case errors.Is(err, objectstore.ErrThrottled):
		return e.Op + " is throttled, so fewer requests are sent: if it lasts, raise the store's request limit (" +
			rootCause(err) + ")"
	case errors.Is(err, retry.ErrStalled):
		return e.Op + " gets no answer: check the endpoint, the network and any proxy"
	case errors.Is(err, objectstore.ErrDenied):
		return e.Op + " is denied: check the credentials and their permissions (" + rootCause(err) + ")"
	case strings.Contains(err.Error(), "get credentials") && strings.Contains(err.Error(), "StatusCode: "):
		// The credential provider responded with an error.
		return "the credential provider returned an error (" + rootCause(err) + ")"
	case strings.Contains(err.Error(), "get credentials"): // the SDK has no error of its own for it
		return none
	case e.Status == 301 || e.Code == "AuthorizationHeaderMalformed":
		return "the bucket is in another region: name it with region= in the URL (" + rootCause(err) + ")"
	case errors.Is(err, objectstore.ErrUnavailable) && e.Status == 0:
		return "the store is unreachable: check the endpoint and the network (" + rootCause(err) + ")"
	}
	return e.Op + " failed (" + rootCause(err) + ")"
}

// adviceOr returns the driver's advice for err, or fallback if it has none.
func adviceOr(err error, fallback string) string {
	if e, ok := errors.AsType[*objectstore.Error](err); ok && e.Advice != "" {
		return e.Advice
	}
	return fallback
}

// rootCause returns the underlying store or network error message.
func rootCause(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return oneLine(op.Error())
	}
	if dns, ok := errors.AsType[*net.DNSError](err); ok {
		return oneLine(dns.Error())
	}
	if cert, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return oneLine(cert.Error())
	}
	if name, ok := errors.AsType[x509.HostnameError](err); ok {
		return oneLine(name.Error())
	}
	if u, ok := errors.AsType[*url.Error](err); ok {
		return oneLine(u.Err.Error())
	}
	e, ok := errors.AsType[*objectstore.Error](err)
	switch {
	case !ok:
		return oneLine(err.Error())
	case e.Code != "" && e.Err != nil:
		return e.Code + ": " + oneLine(e.Err.Error())
	case e.Code != "":
		return e.Code
	case e.Err != nil:
		return oneLine(e.Err.Error())
	}
	return e.Kind.Error()
}

func oneLine(s string) string { return strings.Join(strings.Fields(s), " ") }
