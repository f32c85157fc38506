package values

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestNumber(t *testing.T) {
	for in, want := range map[string]int64{
		"0": 0, "7": 7, "010": 10, "0099": 99, " 12 ": 12, "1 000 000": 1e6, "1\u00a0000\u202f000": 1e6, "1_000": 1000,
		"1'000": 1000, "1e3": 1000, "5.0": 5, "9223372036854775807": 1<<63 - 1,
		"": -1, "-1": -1, "+1": -1, "1.5": -1, "1,000": -1, "10 00": -1, "0x10": -1, "1/2": -1,
		"ten": -1, "9223372036854775808": -1, "1e99": -1, "1e999999999": -1, "inf": -1,
	} {
		got, err := Number(in)
		if (err != nil) != (want < 0) || (err == nil && got != want) {
			t.Errorf("%q: got %d, %v; want %d", in, got, err, want)
		}
	}
}

func TestSize(t *testing.T) {
	const bad = 1 << 63
	for in, want := range map[string]uint64{
		"0": 0, "010": 10, "1048576": 1 << 20, "256MiB": 256 << 20, "256mi": 256 << 20, "2 GiB": 2 << 30,
		"2\u00a0GIB": 2 << 30, "1G": 1e9, "1gb": 1e9, "1 GB": 1e9,
		"64M": 64e6, "10b": 10, "10 bytes": 10, "1 byte": 1, "1.5KiB": 1536, "1.5 GB": 1.5e9, "1e9": 1e9,
		"8TiB": 8 << 40, "1 000 MB": 1e9, "0.1KiB": 102,
		"": bad, "MiB": bad, "-1": bad, "1.5": bad, "1,5GiB": bad, "9223372036854775808": bad, "9000000TiB": bad,
		"1XiB": bad, "1 Gbit": bad, "nanKiB": bad, "0x10": bad, "1GB 5MB": bad,
	} {
		got, err := Size(in)
		if (want == bad) != (err != nil) || (want != bad && got != want) {
			t.Errorf("%q: got %d, %v; want %d", in, got, err, want)
		}
	}
	for n, want := range map[uint64]string{
		0: "0B", 999: "999B", 1000: "1kB", 64e6: "64MB", 64 << 20: "64MiB", 1 << 30: "1GiB", 1.5e9: "1500MB",
		3 << 29: "1536MiB", 1<<20 + 1: "1048577B", 1e12: "1TB",
	} {
		got := SizeText(n)
		if back, err := Size(got); got != want || err != nil || back != n {
			t.Errorf("%d is written %s, want %s, and read as %d, %v", n, got, want, back, err)
		}
	}
}

func TestDuration(t *testing.T) {
	for in, want := range map[string]time.Duration{
		"90s": 90 * time.Second, "1h30m": 90 * time.Minute, "1h 30m": 90 * time.Minute, "1H 30min": 90 * time.Minute,
		"7d": 7 * Day, "7 days": 7 * Day, "7\u00a0Days": 7 * Day,
		"1 day": Day, "1d12h": 36 * time.Hour, "0s": 0, "0": 0, "00": 0, "1.5h": 90 * time.Minute,
		".5s": 500 * time.Millisecond, "1.5d": 36 * time.Hour, "2w": 14 * Day,
		"010m": 10 * time.Minute, "250 ms": 250 * time.Millisecond, "5µs": 5 * time.Microsecond,
		"100 msecs": 100 * time.Millisecond, "106751d": 106751 * Day, "30m1h": 90 * time.Minute,
		"": -1, "15": -1, "1d0": -1, "-1s": -1, "+1s": -1, "1d-1h": -1, "d": -1, "-1d": -1, "99999999d": -1,
		"106751d24h": -1, "1,5h": -1, "5M": -1, "1 month": -1, "1y": -1, "1:30": -1, "1h30": -1,
	} {
		got, err := Duration(in)
		if (want < 0) != (err != nil) || (want >= 0 && got != want) {
			t.Errorf("%q: got %v, %v; want %v", in, got, err, want)
		}
	}
	for d, want := range map[time.Duration]string{
		0: "0s", time.Minute: "1m", time.Hour: "1h", 25 * time.Hour: "1d1h", 61 * time.Second: "1m1s",
		10 * time.Minute: "10m", 3610 * time.Second: "1h0m10s", 14 * Day: "14d",
	} {
		got := DurationText(d)
		if back, err := Duration(got); got != want || err != nil || back != d {
			t.Errorf("%v is written %s, want %s, and read as %v, %v", d, got, want, back, err)
		}
	}
}

func TestTimeOfTodayNeedsNoZone(t *testing.T) {
	now := time.Date(2026, 2, 3, 4, 5, 6, 0, time.FixedZone("CET", 3600))
	for _, in := range []string{"today", "yesterday 14:30", "-15m", "1767225600", "2026-01-31 12:00 UTC"} {
		if _, err := Time(in, now); err != nil {
			t.Errorf("%q: got %v, want a time", in, err)
		}
	}
}

func TestTime(t *testing.T) {
	local := time.FixedZone("CET", 3600)
	now := time.Date(2026, 2, 3, 4, 5, 6, 0, local)
	for in, want := range map[string]string{
		"2026-01-31": "2026-01-31T00:00:00+01:00", "2026/01/31": "2026-01-31T00:00:00+01:00",
		"2026/1/31": "2026-01-31T00:00:00+01:00", "20260131": "2026-01-31T00:00:00+01:00",
		"31 Jan 2026": "2026-01-31T00:00:00+01:00", "31 january 2026": "2026-01-31T00:00:00+01:00",
		"Jan 31, 2026": "2026-01-31T00:00:00+01:00", "28 FEB 2026": "2026-02-28T00:00:00+01:00",
		"3 september 2026": "2026-09-03T00:00:00+01:00", "31.01.2026": "2026-01-31T00:00:00+01:00",
		"31/01/2026": "2026-01-31T00:00:00+01:00", "1/31/2026": "2026-01-31T00:00:00+01:00",
		"05/05/2026": "2026-05-05T00:00:00+01:00", "20991231": "2099-12-31T00:00:00+01:00",
		"1601-01-01": "1601-01-01T00:00:00+01:00", "Sat, 31 Jan 2026 12:00:00 GMT": "2026-01-31T12:00:00Z",
		"31/Jan/2026:12:00:00 +0200": "2026-01-31T12:00:00+02:00", "2026-01-31T12:00:00Z": "2026-01-31T12:00:00Z",
		"2026-01-31t12:00:00z": "2026-01-31T12:00:00Z", "2026-01-31 12:00:00 UTC": "2026-01-31T12:00:00Z",
		"2026-01-31T12:00:00.5+01": "2026-01-31T12:00:00.5+01:00",
		"2026-01-31 12:00 -0330":   "2026-01-31T12:00:00-03:30", "20260131T120000Z": "2026-01-31T12:00:00Z",
		"2026-01-31 12:00": "2026-01-31T12:00:00+01:00", "2026-01-31\u00a03:05 pm": "2026-01-31T15:05:00+01:00",
		"31 Jan 2026 12:00": "2026-01-31T12:00:00+01:00", "2026\u201101\u201131": "2026-01-31T00:00:00+01:00",
		"now": "2026-02-03T04:05:06+01:00", "Today": "2026-02-03T00:00:00+01:00",
		"yesterday": "2026-02-02T00:00:00+01:00", "yesterday 14:30": "2026-02-02T14:30:00+01:00",
		"-15m": "2026-02-03T03:50:06+01:00", "\u221215m": "2026-02-03T03:50:06+01:00",
		"15m ago": "2026-02-03T03:50:06+01:00", "2 days ago": "2026-02-01T04:05:06+01:00",
		"5µs ago": "2026-02-03T04:05:05.999995+01:00", "1767225600": "2026-01-01T01:00:00+01:00",
		"1767225600.25": "2026-01-01T01:00:00.25+01:00", "1767225600123": "2026-01-01T01:00:00.123+01:00",
		"1767225600123456":    "2026-01-01T01:00:00.123456+01:00",
		"1767225600123456789": "2026-01-01T01:00:00.123456789+01:00", "0": "1970-01-01T01:00:00+01:00",
		"999999999": "2001-09-09T02:46:39+01:00", "2026-01-31Z": "2026-01-31T00:00:00Z",
		"31 Jan 2026 UTC": "2026-01-31T00:00:00Z",
	} {
		for _, at := range []string{"", "@"} {
			got, err := Time(at+in, now)
			if errors.Is(err, ErrNoZone) { // either of the two spellings in the error then works
				inUTC := strings.Replace(want, "+01:00", "Z", 1)
				text := fmt.Sprintf("write %s for UTC, or %s for", inUTC, want)
				if !strings.Contains(err.Error(), text) {
					t.Errorf("%q: got %v, want %q", at+in, err, text)
				}
				if got, err = Time(at+in, now.UTC()); err != nil || got.Format(time.RFC3339Nano) != inUTC {
					t.Errorf("%q in UTC: got %v, %v; want %s", at+in, got, err, inUTC)
				}
				got, err = Time(want, now)
			}
			if err != nil || got.Format(time.RFC3339Nano) != want {
				t.Errorf("%q: got %v, %v; want %s", at+in, got.Format(time.RFC3339Nano), err, want)
			}
		}
	}
	for in, meant := range map[string]string{
		"01/02/2026":       "2026-01-02T00:00:00+01:00 or 2026-02-01T00:00:00+01:00",
		"01/02/2026 12:00": "2026-01-02T12:00:00+01:00 or 2026-02-01T12:00:00+01:00", "2026-01-31+01": "such as",
		"31/01/26": "2026-01-31", "31 jan 26": "2026-01-31", "26-01-31": "2026-01-31",
		"2099": "2099-01-01", "2026-01": "2026-01-01", "Jan 2026": "2026-01-01", "202601": "2026-01-01",
		"31012026": "2026-01-31", "2026-01-31": "no time zone", "2026-01-31T12:00:00": "no time zone",
		"": "such as", "@": "such as", "-": "with its unit", "-15": "with its unit",
		"5M ago": "minutes or months", "2026-02-30": "such as", "2026-01-31T25:00:00Z": "such as",
		"99999999999999999999": "such as", "12345": "such as", "--15m": "with its unit",
		"2026-01-31 12:00 PST": "such as", "earlist": "such as", "1,767,225,600": "such as", "ago": "such as",
		" ago": "such as",
	} {
		if got, err := Time(in, now); err == nil || !strings.Contains(err.Error(), meant) {
			t.Errorf("%q: got %v, %v; want an error with %q", in, got, err, meant)
		}
	}
}

func TestServerErrorsOmitPasswords(t *testing.T) {
	for s, want := range map[string]string{
		",":                        `",": want http://host:port, https://host:port or host:port`,
		"ftp://x":                  `"ftp://x": want http://host:port, https://host:port or host:port`,
		"http://me:p@ss@host:4040": `"…@host:4040": want http://host:port, https://host:port or host:port, without name and password`,
	} {
		if _, err := Server(s, "http"); err == nil || err.Error() != want {
			t.Errorf("%s: %v; want %s", s, err, want)
		}
	}
}

// FuzzTyped checks that parsing never panics and that formatted values round-trip.
func FuzzTyped(f *testing.F) {
	for _, s := range []string{
		"1h 30m", "1.5GiB", "010", "2026-01-31 12:00 Z", "15m ago", "-\u0250\u0250 ago", "1767225600.5", "today 3pm",
	} {
		f.Add(s)
	}
	now := time.Date(2026, 2, 3, 4, 5, 6, 0, time.UTC)
	f.Fuzz(func(t *testing.T, s string) {
		if n, err := Size(s); err == nil {
			if again, err := Size(SizeText(n)); err != nil || again != n {
				t.Errorf("%q is %d, shown as %s", s, n, SizeText(n))
			}
		}
		if d, err := Duration(s); err == nil {
			if again, err := Duration(DurationText(d)); err != nil || again != d {
				t.Errorf("%q is %d, shown as %s", s, d, DurationText(d))
			}
		}
		if at, err := Time(s, now); err == nil && at.Year() > 0 && at.Year() < 10000 {
			if again, err := Time(at.Format(time.RFC3339Nano), now); err != nil || !again.Equal(at) {
				t.Errorf("%q is %v, shown as %s, %v", s, at, at.Format(time.RFC3339Nano), err)
			}
		}
		if n, err := Number(s); err == nil && n < 0 {
			t.Errorf("%q is %d", s, n)
		}
	})
}
