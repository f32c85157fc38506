// Package keyfile reads files with certificates and keys, and explains what is wrong with one.
// Clients use it too, so it must compile for Windows. Errors never contain a file's content.
package keyfile

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/malachilog/malachi/storage"
)

// MaxBytes bounds what is read of a file.
const MaxBytes = 1 << 20

// Error describes an unusable file and how to fix it.
type Error struct {
	// What is the kind of file: "certificate", "private key", "CA" or "gossip keys".
	What string
	Path string
	// Fault is what is wrong, Advice what to do.
	Fault, Advice string
	Cause         error
}

// Error is one line.
func (e *Error) Error() string {
	path := e.Path
	if path == "" {
		path = "(none)"
	}
	return fmt.Sprintf("%s file %s: %s: %s", e.What, path, e.Fault, e.Advice)
}

// Unwrap is storage.ErrInvalid, and the cause if there is one.
func (e *Error) Unwrap() []error {
	if e.Cause == nil {
		return []error{storage.ErrInvalid}
	}
	return []error{storage.ErrInvalid, e.Cause}
}

// Read returns the content of a file. what is as in Error. Errors: *Error.
func Read(what, path string) (b []byte, err error) {
	fail := func(fault, advice string, cause error) ([]byte, error) {
		return nil, &Error{What: what, Path: path, Fault: fault, Advice: advice, Cause: cause}
	}
	if path == "" {
		return fail("no path is set", "set one", nil)
	}
	f, err := os.Open(path)
	switch {
	case errors.Is(err, os.ErrNotExist):
		return fail("it does not exist", "create it, or correct the path", err)
	case errors.Is(err, os.ErrPermission):
		return fail("permission denied", "let the broker's user read it", err)
	case err != nil:
		return fail("it can't be opened", "see the cause: "+err.Error(), err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	b, err = io.ReadAll(io.LimitReader(f, MaxBytes+1))
	if err != nil {
		return fail("it can't be read", "see the cause: "+err.Error(), err)
	}
	if len(b) > MaxBytes {
		return fail(fmt.Sprintf("it is larger than %d bytes", MaxBytes), "name the right file", storage.ErrTooLarge)
	}
	return b, nil
}

// LoadCAs reads the certificates of a PEM file. Errors: *Error.
func LoadCAs(path string) (*x509.CertPool, error) {
	roots, _, err := ReadCAs(path, "brokers")
	return roots, err
}

// ReadCAs is LoadCAs that also returns the file. holders names who has the certificates that the
// CAs sign, for the advice in an error.
func ReadCAs(path, holders string) (_ *x509.CertPool, file []byte, _ error) {
	b, err := Read("CA", path)
	if err != nil {
		return nil, nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(b) {
		return nil, nil, &Error{
			What:   "CA",
			Path:   path,
			Fault:  "it holds no PEM certificate",
			Advice: "use the certificate of the CA that signs the " + holders + "' certificates",
		}
	}
	return roots, b, nil
}
