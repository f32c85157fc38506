package values

import (
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"slices"
	"strings"
	"time"
)

// ErrTime is returned by Time for input that does not resemble a time.
var ErrTime = errors.New("want a time such as 2026-01-31T12:00:00Z, yesterday, -15m or Unix seconds")

// ErrNoZone is wrapped by the error of Time for a date that lacks its zone.
var ErrNoZone = errors.New("it has no time zone")

// Layouts of package time, which reads the names of months in any case.
var (
	// dates are complete dates. Input such as 01/02/2026 matches two of them.
	dates = []string{
		"2006-1-2", "2006/1/2", "2006.1.2", "20060102", "2 Jan 2006", "Jan 2 2006", "Jan 2, 2006",
		"2-Jan-2006", "2/Jan/2006", "2.1.2006",
		"2/1/2006", "1/2/2006", "2-1-2006", "1-2-2006",
	}
	// ambiguousDates are never accepted. They only provide suggestions in errors.
	ambiguousDates = []string{
		"2006", "2006-1", "2006/1", "1/2006", "Jan 2006", "200601", "06-1-2", "2.1.06", "2 Jan 06",
		"2-Jan-06", "2/1/06", "1/2/06", "060102", "02012006", "01022006",
	}
	clocks = []string{"15:04", "15:04:05", "1504", "150405", "3:04PM", "3:04 PM", "3PM", "3 PM"}
	zones  = []string{"", "Z07:00", "Z0700", "Z07", " Z07:00", " Z0700", " Z07"}
)

var (
	weekday = regexp.MustCompile(`^(MON|TUES?|WED(NES)?|THU(RS?)?|FRI|SAT(UR)?|SUN)(DAY)?,? `)
	month   = regexp.MustCompile(`\b(JAN|FEB|MAR|APR|MAY|JUN|JUL|AUG|SEP|OCT|NOV|DEC)[A-Z]*`)
)

// Time parses a date with an optional time and zone; now, today or yesterday; -15m or 15m ago; or a
// Unix time in seconds, milliseconds, microseconds or nanoseconds. A leading @ is ignored. Today
// and yesterday are in the location of now. A date needs its zone if the local time differs from
// UTC, because records show UTC, whereas people mean either.
func Time(s string, now time.Time) (time.Time, error) {
	s = strings.TrimSpace(strings.TrimPrefix(normalizeInput(s), "@"))
	back, ago := strings.CutPrefix(s, "-")
	if words := strings.Fields(s); len(words) > 1 && strings.EqualFold(words[len(words)-1], "ago") {
		back, ago = strings.Join(words[:len(words)-1], " "), true
	}
	if ago {
		d, err := Duration(back)
		return now.Add(-d), err
	}
	if len(s) > 64 { // a cursor, perhaps
		return time.Time{}, ErrTime
	}
	upper := strings.ToUpper(s)
	if upper == "NOW" {
		return now, nil
	}
	if t, ok := parseUnixTime(upper); ok {
		return t.In(now.Location()), nil
	}
	isRelative := false
	for word, days := range map[string]int{"TODAY": 0, "YESTERDAY": -1} {
		if rest, ok := strings.CutPrefix(upper, word); ok {
			upper = now.AddDate(0, 0, days).Format(time.DateOnly) + rest
			isRelative = true
		}
	}
	upper = month.ReplaceAllString(weekday.ReplaceAllString(upper, ""), "$1")
	for _, name := range []string{"UTC", "GMT"} {
		if rest, ok := strings.CutSuffix(upper, name); ok {
			upper = strings.TrimSpace(rest) + "Z"
		}
	}
	switch is := parseAllLayouts(upper, dates, now.Location()); len(is) {
	case 1:
		// With a zone in the text, the default location makes no difference.
		if inUTC := parseAllLayouts(upper, dates, time.UTC); !isRelative && !inUTC[0].Equal(is[0]) {
			return time.Time{}, fmt.Errorf("%w: write %s for UTC, or %s for local time",
				ErrNoZone, inUTC[0].Format(time.RFC3339Nano), is[0].Format(time.RFC3339Nano))
		}
		return is[0], nil
	case 0:
		return time.Time{}, ambiguityError(s, parseAllLayouts(upper, ambiguousDates, now.Location()))
	default:
		return time.Time{}, ambiguityError(s, is)
	}
}

// parseAllLayouts returns the distinct times that s can mean, sorted.
func parseAllLayouts(s string, dates []string, place *time.Location) (out []time.Time) {
	try := func(layout string) {
		t, err := time.ParseInLocation(layout, s, place)
		if err == nil && !slices.ContainsFunc(out, t.Equal) {
			out = append(out, t)
		}
	}
	for _, date := range dates {
		try(date)
		if strings.HasSuffix(s, "Z") { // a numeric zone after a date would look like a time
			try(date + "Z07")
		}
		for _, clock := range clocks {
			for _, zone := range zones {
				try(date + "T" + clock + zone)
				try(date + " " + clock + zone)
				try(date + ":" + clock + zone)
			}
		}
	}
	slices.SortFunc(out, time.Time.Compare)
	return out
}

func ambiguityError(s string, is []time.Time) error {
	if len(is) == 0 {
		return ErrTime
	}
	var texts []string
	for _, t := range is {
		text := t.Format("2006-01-02T15:04:05")
		if _, offset := t.Zone(); offset != 0 { // Time would refuse it without its zone
			text = t.Format(time.RFC3339)
		}
		texts = append(texts, strings.TrimSuffix(text, "T00:00:00"))
	}
	return fmt.Errorf("%s is ambiguous: write %s", s, strings.Join(texts, " or "))
}

var digits = regexp.MustCompile(`^\d+(\.\d+)?$`)

// unixUnits infers the unit of a Unix time from its number of digits, for the years 1973 to 2286.
// No date format has these lengths.
var unixUnits = map[int]int64{9: 1e9, 10: 1e9, 13: 1e6, 16: 1e3, 19: 1}

func parseUnixTime(s string) (time.Time, bool) {
	if s == "0" {
		return time.Unix(0, 0), true
	}
	whole, _, _ := strings.Cut(s, ".")
	unit, ok := unixUnits[len(whole)]
	if !ok || !digits.MatchString(s) {
		return time.Time{}, false
	}
	n, _ := new(big.Rat).SetString(s)
	n.Mul(n, new(big.Rat).SetInt64(unit))
	sec, ns := new(big.Int).DivMod(new(big.Int).Quo(n.Num(), n.Denom()), big.NewInt(1e9), new(big.Int))
	return time.Unix(sec.Int64(), ns.Int64()), true
}
