package jsonschema

import (
	"cmp"
	"math/big"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// The limits of a number, in a schema or in a record that is validated. Every float64 fits.
var (
	LimitNumber   = storage.Limit{Name: "json_number_bytes", Subject: "JSON number", Unit: "bytes", Max: 400}
	LimitExponent = storage.Limit{Name: "json_exponent", Subject: "JSON exponent", Unit: "decimal places", Max: 400}
)

// number is sign × 0.digits × 10^point. The digits neither start nor end with 0, so equal numbers
// have equal fields.
type number struct {
	sign, point int
	digits      string
}

// checkNumber takes a valid JSON number. Its errors omit the size, which is a part of the value.
func checkNumber(text string) error {
	if len(text) > LimitNumber.Max {
		return LimitNumber.Exceeded(0)
	}
	if _, exponent := cutExponent(text); exponent > LimitExponent.Max || exponent < -LimitExponent.Max {
		return LimitExponent.Exceeded(0)
	}
	return nil
}

func cutExponent(text string) (mantissa string, exponent int) {
	for i := range len(text) {
		if text[i] == 'e' || text[i] == 'E' {
			exponent, _ = strconv.Atoi(text[i+1:]) // saturates
			return text[:i], exponent
		}
	}
	return text, 0
}

// parseNumber takes a valid JSON number.
func parseNumber(text string) number {
	mantissa, exponent := cutExponent(text)
	mantissa, negative := strings.CutPrefix(mantissa, "-")
	whole, fraction, _ := strings.Cut(mantissa, ".")
	digits := strings.TrimLeft(whole+fraction, "0")
	if digits == "" {
		return number{}
	}
	n := number{sign: 1, point: len(digits) - len(fraction) + exponent, digits: strings.TrimRight(digits, "0")}
	if negative {
		n.sign = -1
	}
	return n
}

func (n number) compare(other number) int {
	if n.sign != other.sign {
		return cmp.Compare(n.sign, other.sign)
	}
	return n.sign * cmp.Or(cmp.Compare(n.point, other.point), strings.Compare(n.digits, other.digits))
}

// zeros returns how many zeros follow the digits. It is negative unless n is an integer.
func (n number) zeros() int { return n.point - len(n.digits) }

// isMultiple takes a positive divisor.
func (n number) isMultiple(divisor number, b *schema.Budget) (bool, error) {
	shift := n.zeros() - divisor.zeros()
	if n.sign == 0 || shift < 0 || divisor.digits == "1" {
		return n.sign == 0 || shift >= 0, nil
	}
	if err := b.Spend(4 + (len(n.digits)+shift+len(divisor.digits))/8); err != nil {
		return false, err
	}
	var x, y big.Int
	x.SetString(n.digits+strings.Repeat("0", shift), 10)
	y.SetString(divisor.digits, 10)
	return x.Rem(&x, &y).Sign() == 0, nil
}

// bound is a keyword that limits a number.
type bound struct {
	number
	keyword, text string
	// side is the sign of the difference between a valid number and the bound.
	side      int
	exclusive bool
}

func (b *bound) admits(n number) bool {
	order := n.compare(b.number)
	return order == b.side || (order == 0 && !b.exclusive)
}

func (b *bound) implies(other *bound) bool {
	return b.side == other.side && (other.admits(b.number) || (b.exclusive && b.number == other.number))
}
