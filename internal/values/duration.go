package values

import (
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"strings"
	"time"
)

// Day is 24 hours.
const Day = 24 * time.Hour

// durationUnits maps lower-case units to durations. Names of three or more letters may be plural.
var durationUnits = map[string]time.Duration{
	"ns": time.Nanosecond, "nanosecond": time.Nanosecond,
	"us": time.Microsecond, "µs": time.Microsecond, "μs": time.Microsecond, "microsecond": time.Microsecond,
	"ms": time.Millisecond, "msec": time.Millisecond, "millisecond": time.Millisecond,
	"s": time.Second, "sec": time.Second, "second": time.Second,
	"m": time.Minute, "min": time.Minute, "minute": time.Minute,
	"h": time.Hour, "hr": time.Hour, "hour": time.Hour,
	"d": Day, "day": Day,
	"w": 7 * Day, "week": 7 * Day,
}

// durationPart matches a leading number and its unit.
var durationPart = regexp.MustCompile(`^ *([0-9][0-9.,_' ]*|\.[0-9]+) *([A-Za-zµμ]+)`)

var errDuration = errors.New("want a duration with its unit, such as 200ms, 15m, 1h30m or 7d")

// Duration parses a non-negative duration such as 90s, 1h 30m or 7 days. Only 0 needs no unit.
func Duration(s string) (time.Duration, error) {
	rest, total := normalizeInput(s), new(big.Rat)
	if n, err := parseRational(rest); err == nil && n.Sign() == 0 {
		return 0, nil
	}
	if rest == "" {
		return 0, errDuration
	}
	for rest != "" {
		found := durationPart.FindStringSubmatch(rest)
		if found == nil {
			return 0, errDuration
		}
		unit, err := durationUnit(found[2])
		if err != nil {
			return 0, err
		}
		n, err := parseRational(strings.TrimSpace(found[1]))
		if err != nil {
			return 0, fmt.Errorf("%w: %w", errDuration, err)
		}
		total.Add(total, n.Mul(n, new(big.Rat).SetInt64(int64(unit))))
		rest = rest[len(found[0]):]
	}
	d := new(big.Int).Quo(total.Num(), total.Denom())
	if !d.IsInt64() {
		return 0, errors.New("want a duration below 292 years")
	}
	return time.Duration(d.Int64()), nil
}

func durationUnit(name string) (time.Duration, error) {
	lower := strings.ToLower(name)
	unit, ok := durationUnits[lower]
	if !ok && len(lower) > 2 {
		unit, ok = durationUnits[strings.TrimSuffix(lower, "s")]
	}
	switch {
	case name == "M":
		return 0,
			errors.New("the unit M can mean minutes or months: write m for minutes, and months in days, such as 30d")
	case strings.HasPrefix(lower, "mo"), strings.HasPrefix(lower, "y"):
		return 0, errors.New("months and years differ in length: write them in days, such as 30d or 365d")
	case !ok:
		return 0, errDuration
	}
	return unit, nil
}

// DurationText formats d for Duration, using days and omitting trailing zero units.
func DurationText(d time.Duration) string {
	days, rest := d/Day, d%Day
	switch {
	case days > 0 && rest == 0:
		return fmt.Sprintf("%dd", days)
	case days > 0:
		return fmt.Sprintf("%dd%s", days, DurationText(rest))
	}
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}
