// Package consent decides whether a request has accepted its risks. If a call has no right result,
// the broker refuses it before it changes anything, unless the request's list `accept` has the word
// for what is lost. The package is pure.
package consent

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// The words of the list `accept`. They are a stable interface, and docs/reference/consent.md
// describes each.
const (
	// ChangedOffsets lets the records of a topic lose their Kafka offsets.
	ChangedOffsets = "changed-offsets"
	// MovedKeys lets keys move to other Kafka partitions than their earlier records.
	MovedKeys = "moved-keys"
	// OlderValues lets a mirror's late records replace newer values of their keys.
	OlderValues = "older-values"
	// Torn lets a topic return without its part of some committed transactions.
	Torn = "torn"
	// UnreadErasures lets a topic be deleted although a table has not applied its erasures.
	UnreadErasures = "unread-erasures"
	// All stands for every other word.
	All = "all"
)

// Words returns everything that a request can accept.
func Words() []string {
	return []string{MovedKeys, ChangedOffsets, OlderValues, Torn, UnreadErasures, All}
}

// Need is a risk of a request.
type Need struct {
	// Word accepts the risk.
	Word string
	// Loss says what the request would lose, and how to avoid that. It must contain no record data.
	Loss string
}

// Refusal is the error for a request that has not accepted all of its risks.
type Refusal struct{ Needs []Need }

// Words returns the words that the request lacks.
func (r *Refusal) Words() []string {
	var words []string
	for _, n := range r.Needs {
		words = append(words, n.Word)
	}
	slices.Sort(words)
	return slices.Compact(words)
}

func (r *Refusal) Error() string {
	var losses []string
	for _, n := range r.Needs {
		losses = append(losses, n.Loss)
	}
	return fmt.Sprintf("%s. Nothing was changed: to proceed anyway, accept %s",
		strings.Join(losses, "; "), strings.Join(r.Words(), " and "))
}

// Validate returns storage.ErrInvalid if a list has an unknown word. A misspelling would otherwise
// show only on the day on which the word is needed.
func Validate(accept []string) error {
	for _, word := range accept {
		if !slices.Contains(Words(), word) {
			return fmt.Errorf("cannot accept %.40q: want one of %s: %w",
				word, strings.Join(Words(), ", "), storage.ErrInvalid)
		}
	}
	return nil
}

// Allows reports whether a list accepts a word.
func Allows(accept []string, word string) bool {
	return slices.Contains(accept, word) || slices.Contains(accept, All)
}

// Check returns a *Refusal with all the needs that a list does not accept, or the error of
// Validate.
func Check(accept []string, needs ...Need) error {
	if err := Validate(accept); err != nil {
		return err
	}
	missing := slices.DeleteFunc(slices.Clone(needs), func(n Need) bool { return Allows(accept, n.Word) })
	if len(missing) > 0 {
		return &Refusal{missing}
	}
	return nil
}
