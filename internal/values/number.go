// Package values parses and formats user-supplied numbers, sizes, durations, times and addresses.
// Ambiguous input is rejected with its possible meanings. The package is pure: callers pass the
// current time and zone.
package values

import (
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"strings"
	"unicode"
)

var (
	decimal = regexp.MustCompile(`^(\d+\.?\d*|\.\d+)(e\d{1,2})?$`)
	grouped = regexp.MustCompile(`^\d{1,3}([ _']\d{3})+(\.\d*)?$`) // 1 000 000
)

// Number parses a non-negative decimal integer. Leading zeros are ignored, so 010 is ten.
func Number(s string) (int64, error) {
	r, err := parseRational(normalizeInput(s))
	switch {
	case err != nil:
		return 0, err
	case !r.IsInt() || !r.Num().IsInt64():
		return 0, errors.New("want a whole number below 2^63")
	}
	return r.Num().Int64(), nil
}

// Count parses a non-negative integer that fits in N.
func Count[N int | int32 | int64 | uint64](s string) (N, error) {
	n, err := Number(s)
	if err == nil && int64(N(n)) != n {
		err = errors.New("the number is too large")
	}
	return N(n), err
}

// Decimal parses a non-negative number with an optional fraction.
func Decimal(s string) (float64, error) {
	r, err := parseRational(normalizeInput(s))
	if err != nil {
		return 0, err
	}
	f, _ := r.Float64()
	return f, nil
}

// parseRational parses an unsigned number exactly.
func parseRational(s string) (*big.Rat, error) {
	if strings.Contains(s, ",") {
		return nil, fmt.Errorf("the comma in %s is ambiguous: omit thousands separators and use a decimal point", s)
	}
	if grouped.MatchString(s) {
		s = strings.NewReplacer(" ", "", "_", "", "'", "").Replace(s)
	}
	r, ok := new(big.Rat), false
	if len(s) < 40 && decimal.MatchString(s) {
		r, ok = r.SetString(s)
	}
	if !ok {
		return nil, errors.New("want a non-negative number")
	}
	return r, nil
}

// normalizeInput trims s, and replaces typographic spaces, minus signs and apostrophes with ASCII.
func normalizeInput(s string) string {
	return strings.TrimSpace(strings.Map(func(r rune) rune {
		switch {
		case unicode.IsSpace(r):
			return ' '
		case r == '\u2212' || r == '\u2013' || r == '\u2011':
			return '-'
		case r == '\u2019':
			return '\''
		case r == '\ufeff' || r == '\u200b':
			return -1
		}
		return r
	}, s))
}
