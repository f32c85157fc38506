package retainrules

import (
	"math"
	"time"

	"github.com/malachilog/malachi/tiering"
)

// Retention has both retention limits as numbers, so that one rule can handle either. A higher
// number keeps more.
type Retention [2]uint64

// The indexes of a Retention.
const (
	ByAge  = iota // nanoseconds
	BySize        // bytes
)

// Unlimited is a limit of a Retention that is off.
const Unlimited uint64 = math.MaxUint64

// Retention returns the limits of r.
func (r Rules) Retention() Retention {
	out := Retention{Unlimited, Unlimited}
	if r.Age.On {
		out[ByAge] = uint64(r.Age.Value)
	}
	if r.Bytes.On {
		out[BySize] = r.Bytes.Value
	}
	return out
}

// Limits reverses Rules.Retention.
func (r Retention) Limits() (age tiering.Limit[time.Duration], bytes tiering.Limit[uint64]) {
	if r[ByAge] <= math.MaxInt64 {
		age = tiering.Max(time.Duration(r[ByAge]))
	}
	if r[BySize] != Unlimited {
		bytes = tiering.Max(r[BySize])
	}
	return age, bytes
}

// Above returns the limits of r that exceed other's, and 0 for the rest.
func (r Retention) Above(other Retention) (out Retention) {
	for limit := range r {
		if r[limit] > other[limit] {
			out[limit] = r[limit]
		}
	}
	return out
}

// KeepsNothing reports whether a limit is 0, which deletes every segment when it is sealed.
func (r Retention) KeepsNothing() bool { return r[ByAge] == 0 || r[BySize] == 0 }
