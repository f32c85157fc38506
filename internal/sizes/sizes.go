// Package sizes lets the simulated cluster reduce internal sizes and counts, so that a few records
// cross the limits that otherwise take gigabytes. The sizes are not settings, because some of them
// must be the same on all brokers of a cluster.
package sizes

import (
	"fmt"
	"os"
	"strconv"
	"strings"
)

// Variable is the environment variable that lists the reduced sizes, as NAME=NUMBER with spaces in
// between.
const Variable = "TEST_MALACHI_SIZES"

// Get returns normal, unless Variable has the name. Call it once, and not for each record. A new
// name also needs a row in e2e/sim/limits_test.go.
func Get[N int | int64 | uint64](name string, normal N) N {
	for entry := range strings.FieldsSeq(os.Getenv(Variable)) {
		if text, found := strings.CutPrefix(entry, name+"="); found {
			reduced, err := strconv.Atoi(text)
			if err != nil || reduced <= 0 {
				panic(fmt.Sprintf("%s has %q: want a positive number", Variable, entry))
			}
			return N(reduced)
		}
	}
	return normal
}
