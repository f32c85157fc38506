package groups

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// Limits for measuring the lags of one page.
const (
	listLagTimeout     = 5 * time.Second
	listLagConcurrency = 16
)

// minGroupScan is how many groups are read at a time to find those that the caller may see.
const minGroupScan = 1000

// ListGroups lists the groups of one topic or of all topics.
func (s *Service) ListGroups(ctx context.Context, req *v1.ListGroupsRequest) (*v1.ListGroupsResponse, error) {
	kind, read := "g/", s.readTopicGroups
	if req.GetTopic() == "" {
		kind, read = "a/", s.readAllGroups
	}
	size, after, err := rpc.Page(req.GetPage(), kind)
	if err != nil {
		return nil, err
	}
	groups, more, err := read(ctx, req.GetTopic(), req.GetPrefix(), after, size)
	if err != nil {
		return nil, err
	}
	if groups = s.addUncommitted(ctx, req, after, groups); len(groups) > size {
		groups, more = groups[:size], true
	}
	out := &v1.ListGroupsResponse{}
	for i, shown := range s.present(groups) {
		groups[i].Group = shown
	}
	for _, g := range groups {
		out.Groups = append(out.Groups, &v1.GroupSummary{
			Topic: g.Topic.Name, Name: g.Name, Members: int32(len(g.Members)), CommitTime: encodeTime(g.Committed),
			Kafka: g.IsKafka(),
		})
	}
	if more {
		last := groups[len(groups)-1]
		after = last.Name
		if req.GetTopic() == "" {
			after = last.Topic.Name + "/" + last.Name
		}
		out.NextPageToken = rpc.PageToken(kind, after)
	}
	if req.GetWithLag() {
		s.addLags(ctx, groups, out.GetGroups())
	}
	return out, nil
}

// addUncommitted merges the matching Kafka groups without a commit into a page.
func (s *Service) addUncommitted(
	ctx context.Context, req *v1.ListGroupsRequest, after string, page []controlplane.NamedGroup,
) []controlplane.NamedGroup {
	afterTopic, visible := req.GetTopic(), admission.ListFilter(ctx)
	if afterTopic == "" {
		afterTopic, after, _ = strings.Cut(after, "/")
	}
	compare := func(a, b controlplane.NamedGroup) int {
		return cmp.Or(strings.Compare(a.Topic.Name, b.Topic.Name), strings.Compare(a.Name, b.Name))
	}
	last := controlplane.NamedGroup{Name: after, Topic: &metadata.Topic{Name: afterTopic}}
	for _, g := range s.listUncommitted() {
		isInTopic := req.GetTopic() == "" || req.GetTopic() == g.Topic.Name
		isRequested := isInTopic && strings.HasPrefix(g.Name, req.GetPrefix())
		if isRequested && compare(g, last) > 0 && visible(g.Topic.Name, g.Name) {
			page = append(page, g)
		}
	}
	slices.SortStableFunc(page, compare)
	return slices.CompactFunc(page, func(a, b controlplane.NamedGroup) bool { return compare(a, b) == 0 })
}

// readTopicGroups is Records.ReadGroups for the groups that the caller may see.
func (s *Service) readTopicGroups(
	ctx context.Context, topic, prefix, after string, limit int,
) (groups []controlplane.NamedGroup, more bool, err error) {
	visible := admission.ListFilter(ctx)
	for more = true; more && len(groups) <= limit; {
		var page []controlplane.NamedGroup
		if page, more, err = s.deps.Records.ReadGroups(
			ctx,
			topic,
			prefix,
			after,
			max(limit+1, minGroupScan),
		); err != nil {
			return nil, false, err
		}
		for _, g := range page {
			after = g.Name
			if visible(topic, g.Name) {
				groups = append(groups, g)
			}
		}
	}
	return groups[:min(len(groups), limit)], len(groups) > limit, nil
}

// readAllGroups is readTopicGroups for all topics. after has the form topic/group.
func (s *Service) readAllGroups(
	ctx context.Context, _, prefix, after string, limit int,
) (groups []controlplane.NamedGroup, more bool, err error) {
	catalog, err := s.deps.Records.ReadAll(ctx)
	if err != nil {
		return nil, false, err
	}
	views, visible := maps.Collect(catalog.TopicsWithGroups()), admission.ListFilter(ctx)
	byName := func(a, b *metadata.Topic) int { return strings.Compare(a.Name, b.Name) }
	firstTopic, afterGroup, _ := strings.Cut(after, "/")
	for _, t := range slices.SortedFunc(maps.Keys(views), byName) {
		if t.Name < firstTopic || more || !visible(t.Name, "") {
			continue
		}
		if t.Name > firstTopic {
			afterGroup = ""
		}
		views[t].GroupsOf(t.UID, prefix, afterGroup, func(name string, g *group.Group) bool {
			if !visible(t.Name, name) {
				return true
			}
			if more = len(groups) == limit; !more {
				groups = append(groups, controlplane.NamedGroup{Name: name, Topic: t, Group: g})
			}
			return !more
		})
	}
	return groups, more, nil
}

// addLags sets the lag of each group that can be measured in time.
func (s *Service) addLags(ctx context.Context, groups []controlplane.NamedGroup, summaries []*v1.GroupSummary) {
	ctx, cancel := context.WithTimeout(ctx, listLagTimeout)
	defer cancel()
	var all each.ErrGroup
	all.SetLimit(listLagConcurrency)
	for i, g := range groups {
		all.Go(func() error {
			lag := measureGroup(g.Topic, g.Group, s.deps.Fetch.ReadEnds(ctx, g.Topic))
			summaries[i].Lag = encodeLag(lag.total)
			if lag.total.Incomplete {
				return nil
			}
			if age, err := s.measureAge(ctx, g.Topic, lag); err == nil {
				summaries[i].LagMs = new(age.Milliseconds())
			}
			return nil
		})
	}
	_ = all.Wait() // a failure leaves a field unset
}
