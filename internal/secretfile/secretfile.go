// Package secretfile reads files that each hold one secret, as Kubernetes, Docker and systemd mount
// them. It keeps nothing: callers read the files for each request, which costs far less than the
// request, so a new secret is in use before the old one is retired. Errors never quote a secret.
package secretfile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
)

const maxBytes = 16 << 10

// Source is a secret, or the file that holds it.
type Source struct {
	// Setting is the name of the setting or variable that gave Path.
	Setting string
	Path    string
	// Value applies if Path is empty.
	Value string
	// MayBeEmpty accepts a file without a secret.
	MayBeEmpty bool
}

// Error means that a file is unreadable, or holds no secret.
type Error struct{ Setting, Problem string }

func (e *Error) Error() string { return e.Setting + ": " + e.Problem }

// FromEnv returns the file that the variable NAME_FILE names, or else the value of NAME.
func FromEnv(name string) Source {
	return Source{Setting: name + "_FILE", Path: os.Getenv(name + "_FILE"), Value: os.Getenv(name)}
}

// Read returns the current secret. A file must have one line, and the white space and byte order
// mark around it are dropped. Errors: *Error.
func (s Source) Read() (string, error) {
	if s.Path == "" {
		return s.Value, nil
	}
	content, err := readStart(s.Path)
	if failure, ok := errors.AsType[*fs.PathError](err); ok {
		err = failure.Err // the path can be a secret that was put into the wrong setting
	}
	if err != nil {
		return "", &Error{s.Setting, "cannot read the file: " + err.Error()}
	}
	secret := strings.Trim(string(content), "\ufeff \t\r\n")
	if secret == "" && !s.MayBeEmpty {
		return "", &Error{s.Setting, s.Path + " is empty: write the secret into it"}
	}
	if len(content) > maxBytes || strings.ContainsAny(secret, "\x00\r\n") {
		return "", &Error{s.Setting, fmt.Sprintf("want one line of UTF-8 in %s, of at most %d bytes", s.Path, maxBytes)}
	}
	return secret, nil
}

func readStart(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }() // it was only read
	return io.ReadAll(io.LimitReader(f, maxBytes+1))
}

// Pair is a name and its secret.
type Pair struct{ Name, Secret Source }

// HasFile reports whether either part comes from a file.
func (p Pair) HasFile() bool { return p.Name.Path != "" || p.Secret.Path != "" }

// Read returns the current values. They belong together if both files are replaced in one step, as
// Kubernetes replaces them.
func (p Pair) Read() (name, secret string, err error) {
	before, err := p.Name.Read()
	if err != nil {
		return "", "", err
	}
	if secret, err = p.Secret.Read(); err != nil {
		return "", "", err
	}
	if name, err = p.Name.Read(); err == nil && name != before { // the secret can be the old one
		secret, err = p.Secret.Read()
	}
	return name, secret, err
}

// AWSKeys returns the sources of an S3 access key in the environment. If they have a file, it
// checks that both parts can be read.
func AWSKeys() (Pair, error) {
	keys := Pair{FromEnv("AWS_ACCESS_KEY_ID"), FromEnv("AWS_SECRET_ACCESS_KEY")}
	id, secret, err := keys.Read()
	if err == nil && keys.HasFile() && (id == "" || secret == "") {
		err = errors.New("half of the access key is missing: " +
			"set AWS_ACCESS_KEY_ID_FILE and AWS_SECRET_ACCESS_KEY_FILE")
	}
	return keys, err
}
