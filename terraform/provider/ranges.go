package provider

import (
	"cmp"
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"golang.org/x/sync/errgroup"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// importedRanges is a key of the private state. It is set while ranges holds the number that an
// import found, instead of one from the configuration.
const importedRanges = "imported_ranges"

// privateState is the provider's own part of a resource's state.
type privateState interface {
	GetKey(ctx context.Context, key string) ([]byte, diag.Diagnostics)
}

// mergesRanges reports whether a change lowers a configured number of ranges. No other change
// merges any.
func mergesRanges(ctx context.Context, now, next types.Int64, private privateState) bool {
	imported, _ := private.GetKey(ctx, importedRanges) // fails only for reserved keys
	return next.ValueInt64() < now.ValueInt64() && len(imported) == 0
}

// planRanges warns of a merge.
func (t *topic) planRanges(ctx context.Context, now, next topicModel, private privateState, diags *diag.Diagnostics) {
	name, at := now.Name.ValueString(), path.Root("ranges")
	if next.Ranges.IsUnknown() {
		diags.AddAttributeWarning(at, fmt.Sprintf("ranges of topic %s is known after the apply: "+
			"a value below %s merges ranges", name, now.Ranges), "")
		return
	}
	found, err := t.describeWithRetry(ctx, name)
	if err != nil {
		diags.AddError(errorText(err), "")
		return
	}
	has := int64(found.GetTopic().GetActiveRanges())
	switch {
	case isMirror(found.GetTopic()):
		refuseResizingMirror(at, found.GetTopic(), diags)
	case mergesRanges(ctx, now.Ranges, next.Ranges, private):
		diags.AddAttributeWarning(at,
			fmt.Sprintf("the %d ranges of topic %s will be merged into %s", has, name, next.Ranges), "")
	case next.Ranges.ValueInt64() < now.Ranges.ValueInt64():
		diags.AddAttributeWarning(at, fmt.Sprintf("topic %s keeps its %d ranges, because the first change after an "+
			"import merges none: to merge them, run malachi topic update %[1]s --ranges %[3]s", name, has, next.Ranges), "")
	}
}

// maxInitialRanges is the most ranges that CreateTopic accepts.
const maxInitialRanges = 256

// growNewTopic gives a topic more ranges than it could be created with. A failure is only a
// warning, because an error would make Terraform replace the topic.
func (t *topic) growNewTopic(ctx context.Context, created *v1.Topic, ranges int32, diags *diag.Diagnostics) {
	call := &v1.UpdateTopicRequest{Name: created.GetName(), Uid: created.GetUid(), Ranges: &ranges}
	_, err := callWithRetry(ctx, t.cluster, longCall, "update topic",
		func(ctx context.Context) (*v1.UpdateTopicResponse, error) {
			return t.cluster.Admin().UpdateTopic(ctx, call)
		})
	if err != nil {
		diags.AddWarning(
			fmt.Sprintf("topic %s has fewer than %d ranges: apply again", call.GetName(), ranges),
			errorText(err),
		)
	}
}

// splitConcurrency limits the concurrent splits of a topic.
const splitConcurrency = 4

// growTopic splits the widest ranges of a topic until it has at least n. UpdateTopic cannot do
// that: it makes all ranges equal, and so merges those that were split for their load.
func (t *topic) growTopic(ctx context.Context, found *v1.DescribeTopicResponse, n int) error {
	for {
		before := found.GetTopic()
		missing := n - int(before.GetActiveRanges())
		if missing <= 0 {
			return t.keepRanges(ctx, before, n)
		}
		var splits errgroup.Group
		splits.SetLimit(splitConcurrency)
		widest := widestRanges(found.GetRanges())
		for _, r := range widest[:min(missing, len(widest))] {
			splits.Go(func() error {
				_, err := callWithRetry(ctx, t.cluster, longCall, "split range",
					func(ctx context.Context) (*v1.SplitRangeResponse, error) {
						return t.cluster.Admin().SplitRange(ctx,
							&v1.SplitRangeRequest{Topic: before.GetName(), Range: r.GetId()})
					})
				return err
			})
		}
		// A broker may just have split the same range, so only a lack of progress is a failure.
		failed := splits.Wait()
		var err error
		if found, err = t.describeSame(ctx, before.GetName(), before.GetUid()); err != nil {
			return err
		}
		if has := found.GetTopic().GetActiveRanges(); has <= before.GetActiveRanges() {
			return cmp.Or(failed,
				fmt.Errorf("topic %s stays at %d of %d ranges: apply again", before.GetName(), has, n))
		}
	}
}

// keepRanges stops automatic merges at n ranges. Only a topic that was split automatically can
// merge below its present number, and only brokers that report such a split accept the request.
func (t *topic) keepRanges(ctx context.Context, found *v1.Topic, n int) error {
	if found.GetLastAutomaticResize() == nil {
		return nil
	}
	call := &v1.UpdateTopicRequest{Name: found.GetName(), Uid: found.GetUid(), MinRanges: new(int32(n))}
	_, err := callWithRetry(ctx, t.cluster, callTimeout, "update topic",
		func(ctx context.Context) (*v1.UpdateTopicResponse, error) {
			return t.cluster.Admin().UpdateTopic(ctx, call)
		})
	return err
}

// widestRanges returns the active ranges with the largest share of the keyspace.
func widestRanges(all []*v1.Range) (widest []*v1.Range) {
	for _, r := range all {
		if r.GetState() != v1.Range_ACTIVE {
			continue
		}
		if len(widest) == 0 || r.GetSlice().GetDepth() < widest[0].GetSlice().GetDepth() {
			widest = []*v1.Range{r}
		} else if r.GetSlice().GetDepth() == widest[0].GetSlice().GetDepth() {
			widest = append(widest, r)
		}
	}
	return widest
}
