package tiering

import (
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

// A clock that is a year off or in 1970 is detected from its peers or, on a single broker, from its
// own history.
func TestOneWrongClockExpiresNothing(t *testing.T) {
	inv.Covers(t, "INV-T12")
	for name, c := range map[string]struct {
		v    ClockView
		want string // "" is trusted
	}{
		"three that agree":    {ClockView{Brokers: 3, Near: 2}, ""},
		"one of three is off": {ClockView{Brokers: 3, Near: 1, Far: 1}, ""},
		"I am off":            {ClockView{Brokers: 3, Far: 2}, "2 of 3"},
		"I am in 1970":        {ClockView{Brokers: 2, Far: 1}, "1 of 2"},
		"half of four agree":  {ClockView{Brokers: 4, Near: 1, Far: 2}, "2 of 4"},
		"alone among three":   {ClockView{Brokers: 3}, "no other"},
		"one":                 {ClockView{Brokers: 1}, ""},
		"one, a year ahead":   {ClockView{Brokers: 1, Jumped: 365 * 24 * time.Hour}, "jumped by 8760h"},
		"one, set back":       {ClockView{Brokers: 1, Jumped: -2 * time.Minute}, "jumped by -2m"},
	} {
		got := ClockFault(c.v)
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
