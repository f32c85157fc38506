// Package textinput reads text as people and programs save it: lines in several encodings, CSV, and
// keys and times in JSON objects. The produce command and the HTTP ingestion route share it, so
// both split lines and recognize other kinds of files in the same way. It starts no goroutines.
//
// Error messages refer to the offending line as "it". The caller adds the line number.
package textinput

import (
	"encoding/json/jsontext"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// lenientJSON accepts what common encoders write.
var lenientJSON = []jsontext.Options{jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)}

// invalidError matches storage.ErrInvalid without printing it.
type invalidError struct{ error }

// Unwrap returns the cause and storage.ErrInvalid.
func (e invalidError) Unwrap() []error { return []error{e.error, storage.ErrInvalid} }

func invalid(format string, args ...any) error { return invalidError{fmt.Errorf(format, args...)} }

// fatalError is invalid input after which reading cannot continue.
type fatalError struct{ error }

// Unwrap returns the cause.
func (e fatalError) Unwrap() error { return e.error }

// IsLineError reports whether err concerns only one line or row, which can be skipped.
func IsLineError(err error) bool {
	return !errors.As(err, new(EncodingError)) && !errors.As(err, new(fatalError)) &&
		(errors.Is(err, storage.ErrInvalid) || errors.Is(err, storage.ErrTooLarge))
}
