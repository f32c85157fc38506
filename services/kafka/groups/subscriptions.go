package groups

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
)

// resolveTimeout bounds the reads and the matching that precede a heartbeat. After it, the member
// keeps the topics that it has.
const resolveTimeout = time.Second

// resolver finds the topics that the coordinator may assign to one member. Only a member's own
// requests show its grants, so each of them is resolved, and always from the member's whole
// selector: a topic that a change of grants has taken away returns with the grant.
//
// It works from the caches, outside the group's turn. They are enough to add a topic, but taking
// one away needs a linearizable read (INV-W4).
type resolver struct {
	service *Service
	call    *kafka.Call
	group   string
	caller  classic.Caller

	table    *consumer.Table // nil for a classic group
	isMember bool
	current  consumer.Subscription // of the member

	all     map[string]*metadata.Topic // see readAll
	hasRead bool
}

func (s *Service) newResolver(c *kafka.Call, name string, caller classic.Caller) *resolver {
	r := &resolver{service: s, call: c, group: name, caller: caller}
	r.table = s.deps.ControlPlane.CachedKafkaGroup(name).Table
	if r.table != nil {
		r.current, r.isMember = r.table.FindSubscription(caller.ID, caller.Instance)
	}
	return r
}

// apply runs a member's step with its resolved subscription. If the group has no room for all of
// it, the step fails with classic.ErrFull: a topic that was left out would expire unread.
func (r *resolver) apply(
	ctx context.Context, selector consumer.Selector, step func(*membership.Group, consumer.Subscription) error,
) error {
	resolved := r.resolve(ctx, selector)
	return r.service.applyAs(ctx, r.group, r.caller, metadata.OwnerOf(r.call.Ticket.User()),
		func(g *membership.Group) error { return step(g, resolved) })
}

// measureTopics returns about how many bytes it takes to store the topics of a subscription.
func (r *resolver) measureTopics(s consumer.Subscription) int {
	return min(r.table.MeasureTopics(s.Topics), classic.MaxBytes)
}

// checkPattern refuses a pattern that is new to the member, and invalid.
func (r *resolver) checkPattern(ctx context.Context, pattern string) error {
	if pattern == "" || pattern == r.current.Pattern {
		return nil
	}
	callCtx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	err := r.service.patterns.check(callCtx, pattern)
	if errors.Is(err, context.DeadlineExceeded) {
		return r.service.postpone(ctx, r.group, r.caller)
	}
	return err
}

func (r *resolver) mapCurrent() map[string]consumer.Topic {
	previous := make(map[string]consumer.Topic, len(r.current.Topics))
	for _, t := range r.current.Topics {
		previous[t.Name] = t
	}
	return previous
}

// resolve returns the subscription for a selector. It leaves out the topics that do not exist, and
// those that the caller may not consume.
func (r *resolver) resolve(ctx context.Context, selector consumer.Selector) consumer.Subscription {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	var stored map[string]consumer.Topic
	if r.table != nil {
		stored = r.table.MapTopics()
	}
	previous, out := r.mapCurrent(), consumer.Subscription{Selector: selector}
	for _, name := range r.listCandidates(ctx, selector) {
		_, isHeld := previous[name]
		_, isNamed := slices.BinarySearch(selector.Names, name)
		if !r.mayConsume(ctx, name, isHeld) {
			continue
		}
		t := r.findTopic(ctx, name, stored[name], isNamed)
		if t.Partitions > 0 || isHeld {
			out.Topics = append(out.Topics, t)
		}
	}
	return out
}

// listCandidates returns the names that a selector selects, whether or not they exist.
func (r *resolver) listCandidates(ctx context.Context, selector consumer.Selector) []string {
	names := slices.DeleteFunc(slices.Clone(selector.Names), func(name string) bool {
		return metadata.ValidTopicName(name) != nil
	})
	if selector.Pattern == "" {
		return names
	}
	matched, err := r.service.patterns.match(ctx, selector.Pattern)
	if err != nil {
		r.call.Warn(ctx, "failed to match a Kafka consumer's pattern in time, so it gets some topics later",
			"group", access.Redact(r.group), "error", err)
	}
	names = append(names, matched...)
	// The list of all topics can lack one that the pattern has matched before.
	for _, t := range r.current.Topics {
		_, wasNamed := slices.BinarySearch(r.current.Names, t.Name)
		if !wasNamed && selector.Pattern == r.current.Pattern {
			names = append(names, t.Name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// permits reports whether, by the cached grants, the caller may both fetch and commit.
func (r *resolver) permits(topic string) bool {
	commit := access.Need{
		Actions: toCommit,
		Name:    topic, Group: access.EscapeGroup(r.group),
	}
	fetch := access.Need{Actions: access.ToRead, Name: topic}
	return r.call.Ticket.Permits(commit) && r.call.Ticket.Permits(fetch)
}

// authorize is permits by the current grants. A denial is audited.
func (r *resolver) authorize(ctx context.Context, topic string) error {
	if r.permits(topic) {
		return nil
	}
	err := requireOffsets(ctx, r.call, topic, r.group, toCommit...)
	if err != nil {
		return err
	}
	return r.call.Ticket.Require(ctx, access.Need{Actions: access.ToRead, Name: topic})
}

func (r *resolver) mayConsume(ctx context.Context, topic string, isHeld bool) bool {
	if !isHeld {
		return r.permits(topic)
	}
	denial, isDenied := errors.AsType[*access.Denial](r.authorize(ctx, topic))
	if isDenied {
		r.call.Warn(ctx, "a member of a Kafka group has lost its grant for a topic, and its partitions there",
			"group", access.Redact(r.group), "error", denial.Text)
	}
	return !isDenied
}

// authorizeNames refuses a topic that the member names for the first time, and may not consume.
// Leaving it out would look like a topic without records.
func (r *resolver) authorizeNames(ctx context.Context, names []string) error {
	for _, name := range names {
		_, isKnown := slices.BinarySearch(r.current.Names, name)
		if isKnown || metadata.ValidTopicName(name) != nil {
			continue
		}
		err := r.authorize(ctx, name)
		if denial, ok := errors.AsType[*access.Denial](err); ok {
			return kafka.Fail(kerr.TopicAuthorizationFailed, "%s", denial.Text)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// findTopic returns a topic without partitions if there is none to assign. stored is the group's
// version of it, or zero.
func (r *resolver) findTopic(ctx context.Context, name string, stored consumer.Topic, isNamed bool) consumer.Topic {
	cached, _ := r.service.deps.ControlPlane.CachedTopic(name)
	omitsElastic := !isNamed && r.service.deps.Server.OmitsElastic()
	if omitsElastic && cached != nil && cached.Partitions.Count == 0 {
		r.service.deps.Server.NoteOmission(kafka.Omission{Group: r.group, Topic: name})
	}
	t := showTopic(cached, stored, omitsElastic)
	t.Name = name
	removesPartitions := stored.Partitions > 0 && (t.UID != stored.UID || t.Partitions < stored.Partitions)
	if !removesPartitions {
		return t
	}
	all := r.readAll(ctx)
	if all == nil {
		return stored
	}
	return showTopic(all[name], stored, omitsElastic)
}

// showTopic returns what replaces a group's version of a topic, which is nil if it does not exist.
// An elastic topic has one partition, so that its consumer fails as a classic one does.
func showTopic(t *metadata.Topic, stored consumer.Topic, omitsElastic bool) consumer.Topic {
	if t == nil || (t.Partitions.Count == 0 && omitsElastic) {
		stored.Partitions = 0
		return stored
	}
	return consumer.Topic{Name: t.Name, UID: t.UID, Partitions: int32(max(t.Partitions.Count, 1))}
}

// readAll reads all topics linearizably, once. It returns nil if a metadata shard does not respond.
func (r *resolver) readAll(ctx context.Context) map[string]*metadata.Topic {
	if r.hasRead {
		return r.all
	}
	r.hasRead = true
	catalog, err := r.service.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil
	}
	r.all = map[string]*metadata.Topic{}
	for t := range catalog.Topics() {
		if !t.IsStaging() {
			r.all[t.Name] = t
		}
	}
	return r.all
}

// readCatalog returns what the conversion of a classic group needs, or nil.
func (r *resolver) readCatalog(ctx context.Context) consumer.Catalog {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	all := r.readAll(ctx)
	if all == nil {
		return nil
	}
	return func(name string) (consumer.Topic, bool) {
		return showTopic(all[name], consumer.Topic{}, false), all[name] != nil
	}
}
