package tiering

import (
	"fmt"
	"time"
)

// ClockView is the evidence for deciding whether retention can trust a broker's clock.
type ClockView struct {
	// Brokers counts all registered brokers. Near counts other live brokers whose clocks are within
	// MaxSkew of this one, and Far those whose clocks are not.
	Brokers, Near, Far int
	// Jumped is a clock jump or downtime for which timestamps have not been corrected yet.
	Jumped time.Duration
}

// MaxSkew is the tolerated clock difference between brokers. It is also the longest downtime of a
// single broker that counts toward retention, because a longer gap may be a clock jump.
const MaxSkew = time.Minute

// ClockFault returns the reason why retention must not trust the clock, or "". A majority of live
// brokers, including at least one other, must agree with it. A single broker can only detect jumps
// in its own clock.
func ClockFault(v ClockView) string {
	if v.Brokers > 1 {
		switch live := 1 + v.Near + v.Far; {
		case v.Near == 0 && v.Far == 0:
			return "no other broker's clock is available for comparison"
		case 1+v.Near <= live/2 || v.Near == 0:
			return fmt.Sprintf("the clocks of %d of %d live brokers are more than %v from this one's",
				v.Far, live, MaxSkew)
		}
		return ""
	}
	if v.Jumped != 0 {
		return fmt.Sprintf("the clock jumped by %v, or the broker was down: retention timestamps are being corrected",
			v.Jumped.Round(time.Second))
	}
	return ""
}
