package provider

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// deletedTopicsPage is the largest page that ListDeletedTopics allows.
const deletedTopicsPage = 1000

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// reportDeletion warns of a topic's deleted records, and says whether they can be recovered. found
// is nil if the topic could not be described.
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

// warnOfDeletedTopic warns if a new topic takes the name of a topic that can still be undeleted.
func (c *cluster) warnOfDeletedTopic(ctx context.Context, name string, diags *diag.Diagnostics) {
	c.undeletableOnce.Do(func() { c.undeletable = c.listUndeletable(ctx) })
	if deadline, ok := c.undeletable[name]; ok {
		diags.AddAttributeWarning(path.Root("name"),
			fmt.Sprintf("a new topic %s takes the name of a deleted topic that can be undeleted until %s",
				name, formatTime(deadline)),
			fmt.Sprintf("Once the name is taken, an undelete cannot restore both the name and the Kafka offsets. "+
				"To recover the deleted topic, create only its policy with -target, "+
				"run `malachi topic undelete %s`, and import the topic.", name))
	}
}

// listUndeletable returns the undelete deadlines by name. It ignores errors, because managing
// topics does not need the right to list the deleted ones.
func (c *cluster) listUndeletable(ctx context.Context) map[string]time.Time {
	deadlines := map[string]time.Time{}
	list := &v1.ListDeletedTopicsRequest{Page: &v1.PageRequest{PageSize: deletedTopicsPage}}
	for {
		page, _ := callWithRetry(ctx, c, planTimeout, "list deleted topics",
			func(ctx context.Context) (*v1.ListDeletedTopicsResponse, error) {
				return c.Admin().ListDeletedTopics(ctx, list)
			})
		for _, t := range page.GetTopics() { // the last deletion of a name comes last
			if t.GetUndeletedAs() == "" {
				deadlines[t.GetName()] = t.GetUndeleteDeadline().AsTime()
			}
		}
		if page.GetNextPageToken() == "" {
			return deadlines
		}
		list.Page.PageToken = page.GetNextPageToken()
	}
}
