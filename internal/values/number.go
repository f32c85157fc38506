// Package values reads the numbers, sizes, durations and times that people type, and writes them as they can be typed again. What has two
// readings is refused with both. It is pure: the time of day and the time zone are given to it.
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

// Number reads a whole number that is not negative. Leading zeros mean nothing: 010 is ten.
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

// Count reads a whole number from 0 on that N has room for.
func Count[N int | int32 | int64 | uint64](s string) (N, error) {
	n, err := Number(s)
	if err == nil && int64(N(n)) != n {
		err = errors.New("the number is too large")
	}
	return N(n), err
}

// Decimal reads a number that is not negative and may have decimals.
func Decimal(s string) (float64, error) {
	r, err := parseRational(normalizeInput(s))
	if err != nil {
		return 0, err
	}
	f, _ := r.Float64()
	return f, nil
}

// parseRational reads a number without sign.
func parseRational(s string) (*big.Rat, error) {
	if strings.Contains(s, ",") {
		return nil, fmt.Errorf("the comma in %s can part thousands or begin the decimals: write no sign between thousands, and a point before decimals", s)
	}
	if grouped.MatchString(s) {
		s = strings.NewReplacer(" ", "", "_", "", "'", "").Replace(s)
	}
	r, ok := new(big.Rat), false
	if len(s) < 40 && decimal.MatchString(s) {
		r, ok = r.SetString(s)
	}
	if !ok {
		return nil, errors.New("want a number from 0 on, in digits")
	}
	return r, nil
}

// normalizeInput is s with the blanks, minus signs and apostrophes of a keyboard instead of those of text programs, and without blanks around it.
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
