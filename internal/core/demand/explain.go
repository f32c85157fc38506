package demand

import (
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/values"
)

// Explain returns the cause of a decision for people. It names the group only if namesGroup is set.
func (d Decision) Explain(namesGroup bool) string {
	switch d.Cause {
	case CauseBytes:
		return fmt.Sprintf("a range took %s per second, above split_bytes_per_second", values.RoughSize(d.Amount))
	case CauseRecords:
		return fmt.Sprintf("a range took %d records per second, above split_records_per_second", d.Amount)
	case CauseConsumers:
		group := "a consumer group"
		if namesGroup {
			group = "group " + d.Group
		}
		return fmt.Sprintf("%s fell behind while some of its %d members were idle (split_for_consumers)",
			group, d.Amount)
	case CauseQuiet:
		return fmt.Sprintf("ranges were quiet for %s (merge_after)",
			values.DurationText(time.Duration(d.Amount)*time.Second))
	}
	return "unknown"
}
