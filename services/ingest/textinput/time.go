package textinput

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	maxTimeBytes = 64
	// A record's timestamp is 64 bits of nanoseconds.
	firstYear, lastYear = 1678, 2261
)

// TimeField returns the time at a dotted path, for use as a record's timestamp. It accepts RFC 3339
// and its variants, the formats of access logs and HTTP, and Unix times. A time without a zone is
// UTC, so that the result is the same on every machine. Errors: storage.ErrInvalid.
func TimeField(object []byte, path string) (time.Time, error) {
	text, err := readField(object, path)
	if err != nil {
		return time.Time{}, err
	}
	if text == nil {
		return time.Time{}, invalid("it has no field %s for the time: name a field that every record has, "+
			"or skip invalid lines", path)
	}
	if text[0] == '"' {
		text, _ = jsontext.AppendUnquote(nil, text) // invalid Unicode is not a time either
	}
	return parseTime(text, path)
}

// assumedZone names the location of a time whose text has no zone.
const assumedZone = "assumed UTC"

// LacksZone reports whether this package took a time as UTC because its text has no zone.
func LacksZone(t time.Time) bool { return t.Location().String() == assumedZone }

// RecognizeTime accepts the formats of TimeField, in any year.
func RecognizeTime(text []byte) (_ time.Time, ok bool) {
	switch text = bytes.TrimSpace(text); {
	case len(text) > maxTimeBytes:
		return time.Time{}, false
	case bytes.ContainsAny(text, "-/:"):
		return parseCalendarTime(string(text))
	}
	return parseUnixTime(string(text))
}

// parseTime parses the text of the named field or column.
func parseTime(text []byte, name string) (time.Time, error) {
	t, ok := RecognizeTime(text)
	if !ok {
		return time.Time{}, invalid("its field %s is not a time: use RFC 3339, such as 2026-01-31T12:00:00Z, or a "+
			"Unix time from 2002 to %d in seconds, milliseconds, microseconds or nanoseconds", name, lastYear)
	}
	if year := t.Year(); year < firstYear || year > lastYear {
		return time.Time{}, invalid("its field %s is out of range: use a time from %d to %d", name, firstYear, lastYear)
	}
	return t, nil
}

// rfc3339Variant captures the year, month, day, hour and minute, seconds, and the offset's hours
// and minutes. Zone names such as CST are ambiguous, so they need an offset before them.
var rfc3339Variant = regexp.MustCompile(`(?i)^(\d{4})[-/](\d\d)[-/](\d\d)` +
	`(?:[T ](\d\d?:\d\d)(:\d\d(?:[.,]\d+)?)? ?(?:Z|UTC|GMT|([+-]\d\d)(?::?(\d\d))?(?: [A-Z]{3,5})?)?)?$`)

func parseCalendarTime(text string) (time.Time, bool) {
	if t, err := time.Parse(time.RFC3339, text); err == nil { // the usual case needs no regexp
		return t, true
	}
	if m := rfc3339Variant.FindStringSubmatch(text); m != nil {
		t, err := time.Parse(time.RFC3339, m[1]+"-"+m[2]+"-"+m[3]+"T"+cmp.Or(m[4], "00:00")+cmp.Or(m[5], ":00")+
			cmp.Or(m[6], "+00")+":"+cmp.Or(m[7], "00"))
		if last := text[len(text)-1]; m[6] == "" && last <= '9' { // neither an offset nor a name
			t = t.In(time.FixedZone(assumedZone, 0))
		}
		return t, err == nil
	}
	for _, layout := range []string{"02/Jan/2006:15:04:05 -0700", "Mon, 02 Jan 2006 15:04:05 GMT", time.RFC1123Z} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, true
		}
	}
	return time.Time{}, false
}

// parseUnixTime infers the unit from the number of digits. Numbers of other lengths are more likely
// durations, dates such as 20260131 or 202601311200, or the 18-digit ticks of .NET and Windows.
func parseUnixTime(text string) (time.Time, bool) {
	if strings.ContainsAny(text, "eE") { // only then, because a float cannot hold nanoseconds
		f, err := strconv.ParseFloat(text, 64)
		if err != nil {
			return time.Time{}, false
		}
		text = strconv.FormatFloat(f, 'f', -1, 64)
	}
	whole, fraction, _ := strings.Cut(text, ".")
	whole = strings.TrimLeft(whole, "0")
	var nanoDigits int
	switch len(whole) {
	case 9: // seconds until September 2001
		nanoDigits = 18
	case 10, 13, 16, 19:
		nanoDigits = 19
	default:
		return time.Time{}, false
	}
	digits := whole + fraction + "000000000"
	nanos, err := strconv.ParseInt(digits[:nanoDigits], 10, 64)
	return time.Unix(0, nanos).UTC(), err == nil && strings.Trim(digits, "0123456789") == ""
}
