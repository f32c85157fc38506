package textinput

import (
	"strings"
	"testing"
	"time"
)

func TestTimeFieldAcceptsTheFormatsOfLogs(t *testing.T) {
	for want, values := range map[string][]string{
		"2026-01-31T12:00:00Z": {
			`"2026-01-31T12:00:00Z"`, `"2026-01-31t12:00:00z"`, `"2026-01-31T13:00:00+01:00"`,
			`"2026-01-31T08:30:00-0330"`, `"2026-01-31 13:00:00+01"`, `"2026-01-31 13:00:00 +0100 CET"`,
			`"2026-01-31 12:00:00 UTC"`, `"2026-01-31T12:00:00"`, `" 2026-01-31 12:00 "`, `"2026\/01\/31 12:00:00"`,
			`"31/Jan/2026:13:00:00 +0100"`, `"Sat, 31 Jan 2026 12:00:00 GMT"`, `"Sat, 31 Jan 2026 13:00:00 +0100"`,
			`1769860800`, `"1769860800"`,
		},
		"2026-01-31T12:00:00.123Z": {
			`"2026-01-31 12:00:00,123"`, `1769860800.123`, `1.769860800123e+09`, `1769860800123`, `"1769860800123000"`,
		},
		"2026-01-31T12:00:00.123456789Z": {
			`"2026-01-31T12:00:00.123456789Z"`, `1769860800123456789`, `1769860800.1234567891`, `1769860800123.456789`,
		},
		"2000-01-01T00:00:00Z": {`"2000-01-01"`, `946684800`, `946684800000`, `946684800000000`, `946684800000000000`},
		"1969-07-20T20:17:00Z": {`"1969-07-20 20:17"`},
	} {
		for _, value := range values {
			got, err := TimeField([]byte(`{"log":{"at":`+value+`}}`), "log.at")
			if err != nil || got.UTC().Format(time.RFC3339Nano) != want {
				t.Errorf("%s: %v, %v, want %s", value, got, err, want)
			}
		}
	}
}

func TestTimeFieldRefusesToGuess(t *testing.T) {
	for message, values := range map[string][]string{
		"use RFC 3339": {
			`null`, `true`, `{}`, `""`, `"\ud83d"`, `0`, `-1769860800`, `20260131`, `20260131120000`, `9999999999`,
			`1e999`, `1e300`, `"+769860800"`, `"1769860800.1234567890x"`, `"01/02/2026"`, `"Jan 31 12:00:00"`,
			`"2026-01-31 12:00:00 CST"`, `"Sat, 31 Jan 2026 12:00:00 CST"`, `"2026-02-30"`, `"2026-01-31 1:00 PM"`,
		},
		"from 1678 to 2261":          {`"0001-01-01T00:00:00Z"`, `"9999-12-31"`},
		"not a complete JSON object": {`"2026`},
	} {
		for _, value := range values {
			got, err := TimeField([]byte(`{"at":`+value+`}`), "at")
			if !IsLineError(err) || !strings.Contains(err.Error(), message) {
				t.Errorf("%s: %v, %v, want %q", value, got, err, message)
			}
		}
	}
}
