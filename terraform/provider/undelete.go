package provider

import (
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// reportDeletion warns of a topic's deleted records, and says whether they can be recovered. found
// is nil if the topic could not be described. Older brokers send an empty response.
func reportDeletion(
	name string, found *v1.DescribeTopicResponse, resp *v1.DeleteTopicResponse, diags *diag.Diagnostics,
) {
	records, why := countRecords(found), resp.GetNotFlushed()
	// A topic without tiering is never flushed, which does not matter if it is known to be empty.
	lacksFlush := why != "" && (found == nil || resp.GetUndeleteDeadline() != nil)
	if records == 0 && !lacksFlush {
		return
	}
	summary := fmt.Sprintf("topic %s was deleted", name)
	if records > 0 {
		summary = fmt.Sprintf("topic %s with %d records was deleted", name, records)
	}
	var details []string
	if why != "" {
		summary += ", but not flushed, because " + why
		if deadline := resp.GetDrainDeadline(); deadline != nil {
			details = append(details, fmt.Sprintf("The brokers keep uploading it until %s, "+
				"unless they need the disk space.", formatTime(deadline.AsTime())))
		} else {
			details = append(details, "Records that were not uploaded are lost.")
		}
	}
	if deadline := resp.GetUndeleteDeadline(); deadline != nil {
		details = append(details, fmt.Sprintf("The deletion can be undone until %s: stop its Kafka consumers, "+
			"and as an admin run `malachi topic undelete %s`.", formatTime(deadline.AsTime()), name))
	}
	diags.AddWarning(summary, strings.Join(details, " "))
}
