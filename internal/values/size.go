package values

import (
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strconv"
	"strings"
)

type sizeUnit struct {
	name string
	size uint64
}

var errSize = errors.New("want a size, such as 1048576, 256MiB or 2GB")

// sizeUnits lists the decimal and binary units. The final B is optional in input.
var sizeUnits = []sizeUnit{
	{"B", 1},
	{"kB", 1e3},
	{"KiB", 1 << 10},
	{"MB", 1e6},
	{"MiB", 1 << 20},
	{"GB", 1e9},
	{"GiB", 1 << 30},
	{"TB", 1e12},
	{"TiB", 1 << 40},
}

// Size parses a byte count below 2^63, such as 1048576, 256MiB or 1.5 GB. It ignores case and
// rounds down.
func Size(s string) (uint64, error) {
	s = strings.ToLower(normalizeInput(s))
	digits := strings.TrimRight(s, "abcdefghijklmnopqrstuvwxyz")
	unit := strings.TrimSuffix(strings.TrimSuffix(strings.TrimSuffix(s[len(digits):], "ytes"), "yte"), "b") + "b"
	i := slices.IndexFunc(sizeUnits, func(u sizeUnit) bool { return strings.ToLower(u.name) == unit })
	if i < 0 {
		return 0, errSize
	}
	n, err := parseRational(strings.TrimSpace(digits))
	if err != nil {
		return 0, fmt.Errorf("%w: %w", errSize, err)
	}
	if sizeUnits[i].size == 1 && !n.IsInt() {
		return 0, errSize
	}
	n.Mul(n, new(big.Rat).SetUint64(sizeUnits[i].size))
	bytes := new(big.Int).Quo(n.Num(), n.Denom())
	if !bytes.IsInt64() {
		return 0, errors.New("want a size below 8 EiB")
	}
	return bytes.Uint64(), nil
}

// SizeText formats n exactly, in the largest unit that divides it.
func SizeText(n uint64) string {
	best := sizeUnits[0]
	for _, u := range sizeUnits {
		if n >= u.size && n%u.size == 0 {
			best = u
		}
	}
	return fmt.Sprintf("%d%s", n/best.size, best.name)
}

// RoughSize formats n for display, rounded to one decimal.
func RoughSize(n uint64) string {
	for _, u := range []struct {
		name string
		size uint64
	}{{"TiB", 1 << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}} {
		if n >= u.size {
			return strconv.FormatFloat(float64(n)/float64(u.size), 'f', 1, 64) + " " + u.name
		}
	}
	return strconv.FormatUint(n, 10) + " B"
}
