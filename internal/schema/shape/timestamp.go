package shape

import (
	"strings"
	"time"
)

// ParseTimestamp parses a date and time of RFC 3339, and returns it in UTC. Validation and columns
// both use it, so that every valid timestamp reaches its column. A text without a zone, as pydantic
// writes it, is in UTC. A leap second is the first second of the next day, as in Unix time.
func ParseTimestamp(text string) (_ time.Time, ok bool) {
	const secondsStart, secondsEnd = len("2006-01-02T15:04:"), len("2006-01-02T15:04:05")
	text = strings.ToUpper(text)
	// Go's parser also takes an hour of one digit, and a comma before the fraction.
	if len(text) < secondsEnd || text[secondsStart-1] != ':' || strings.Contains(text, ",") {
		return time.Time{}, false
	}
	switch zone := strings.TrimLeft(text[secondsEnd:], ".0123456789"); {
	case zone == "":
		text += "Z"
	case len(zone) == len("+00:00") && (zone[1:3] > "23" || zone[4:] > "59"): // Go's parser takes 24:60
		return time.Time{}, false
	}
	isLeap := text[secondsStart:secondsEnd] == "60"
	if isLeap {
		text = text[:secondsStart] + "59" + text[secondsEnd:]
	}
	at, err := time.Parse(time.RFC3339Nano, text)
	at = at.UTC()
	if isLeap {
		return at.Add(time.Second), err == nil && at.Hour() == 23 && at.Minute() == 59
	}
	return at, err == nil
}
