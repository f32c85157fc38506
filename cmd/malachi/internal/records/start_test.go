package records

import (
	"bytes"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
)

func TestParseStart(t *testing.T) {
	now := time.Date(2026, 2, 3, 4, 5, 6, 0, time.FixedZone("CET", 3600))
	cursor := strings.Repeat("A", 40)
	for in, want := range map[string]client.Start{
		"earliest":              client.Earliest(),
		"latest":                client.Latest(),
		"-15m":                  client.At(now.Add(-15 * time.Minute)),
		"yesterday":             client.At(time.Date(2026, 2, 2, 0, 0, 0, 0, now.Location())),
		"@2026-01-31T12:00:00Z": client.At(time.Date(2026, 1, 31, 12, 0, 0, 0, time.UTC)),
		"2026-01-31T12:00:00Z":  client.At(time.Date(2026, 1, 31, 12, 0, 0, 0, time.UTC)),
		"@1767225600":           client.At(time.Unix(1767225600, 0)),
		cursor:                  client.Cursor(cursor),
		cursor + "~0.1.2~ab":    client.Cursor(cursor + "~0.1.2~ab"),
	} {
		got, err := parseStart(in, now)
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %v, %v; want %v", in, got, err, want)
		}
	}
	for in, want := range map[string]string{
		"": "PARTITION@OFFSET or a cursor", "earlist": "did you mean earliest?", "-15": "with its unit",
		"@2099": "2099-01-01", "2026-01-31T25:00:00Z": "such as", "2026-01-31": "no time zone",
	} {
		if _, err := parseStart(in, now); exit.Code(err) != exit.WrongUsage || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", in, err, want)
		}
	}
}

func TestParsedTimeIsReported(t *testing.T) {
	now := time.Date(2026, 2, 3, 4, 5, 6, 0, time.FixedZone("CET", 3600))
	for in, want := range map[string]string{
		"today":                "malachi: --from today: using append time 2026-02-03T00:00:00+01:00 (local time)\n",
		"2026-01-31T12:00:00Z": "malachi: --from 2026-01-31T12:00:00Z: using append time 2026-01-31T12:00:00Z\n",
		"earliest":             "",
	} {
		var out bytes.Buffer
		flags.ReportAppendTime(&out, "--from", in, now)
		if out.String() != want {
			t.Errorf("%s: got %s, want %v", in, out.String(), want)
		}
	}
}
