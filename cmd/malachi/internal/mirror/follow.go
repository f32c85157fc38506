package mirror

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

const (
	// refreshPause is the least time between two reads of the source's metadata.
	refreshPause     = 500 * time.Millisecond
	settingsInterval = time.Minute
)

func selectTopics(cluster *source.Cluster, selected flags.Patterns) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(cluster.Topics)) {
		if selected.Matches(name) && !cluster.Topics[name].IsInternal {
			names = append(names, name)
		}
	}
	return names
}

// followTopics keeps the machines in step with both clusters' metadata.
func (r *runner) followTopics(ctx context.Context) {
	for ctx.Err() == nil {
		mirrors, listErr := r.findMirrors(ctx, nil)
		r.log.warn(ctx, "waiting to list the mirrors", listErr)
		if listErr == nil {
			r.adopt(mirrors)
		}
		// A list needs every metadata shard. Without it, known topics still follow their leaders.
		r.log.warn(ctx, "waiting to follow the source's topics", r.followSource(ctx, listErr == nil))
		r.assignLeaders(ctx)
		r.listed.raise()
		await(ctx, nil, refreshPause)
		await(ctx, r.refresh, interval-refreshPause)
	}
}

// assignLeaders gives each partition to the fetch loop of its leader, and starts the missing loops.
func (r *runner) assignLeaders(ctx context.Context) {
	byLeader := map[int32][]*part{}
	r.update(func() {
		for p := range r.allParts() {
			if p.at.Leader != source.NoLeader {
				byLeader[p.at.Leader] = append(byLeader[p.at.Leader], p)
			}
		}
		r.byLeader = byLeader
	})
	for leader := range byLeader {
		if !r.hasLoop[leader] {
			r.hasLoop[leader] = true
			r.spawn(func() { r.readLeader(ctx, leader) })
		}
	}
}

// followSource applies the source's metadata. If the mirrors have just been listed, it also asks
// for the topics and partitions that they lack.
func (r *runner) followSource(ctx context.Context, isListed bool) error {
	var topics []*topic
	r.view(func() { topics = r.listTopics() })
	r.roundAt = time.Now()
	cluster, err := r.source.Describe(ctx, nameTopics(topics))
	if err != nil {
		return err
	}
	settings := r.readSettings(ctx, cluster, topics)
	isKnown := make([]bool, len(topics))
	each.Run(len(topics), concurrency, func(i int) { isKnown[i] = r.followTopic(ctx, topics[i], cluster, settings) })
	if !isListed {
		return nil
	}
	selected := selectTopics(cluster, r.selected)
	var work layoutWork
	r.view(func() {
		r.inSource = cluster.Topics
		work = r.planLayouts(cluster, selected)
		r.hasAll = work.isEmpty() && !slices.Contains(isKnown, false)
	})
	if !work.isEmpty() {
		select {
		case r.layouts <- work:
		default: // changeLayouts is busy, and a later round finds what is still missing
		}
	}
	return nil
}

func nameTopics(topics []*topic) (names []string) {
	for _, t := range topics {
		names = append(names, t.name)
	}
	return names
}

// readSettings reads the settings that are unknown, and all settings once a minute.
func (r *runner) readSettings(ctx context.Context, cluster *source.Cluster, topics []*topic) map[string]source.Configs {
	isDue := time.Since(r.settingsAt) >= settingsInterval
	if isDue {
		r.settingsAt = time.Now()
	}
	var names []string
	for _, t := range topics {
		_, exists := cluster.Topics[t.name]
		isUnknown := t.settings.Values == nil || t.settings.Err != nil
		if exists && (isDue || isUnknown) {
			names = append(names, t.name)
		}
	}
	return r.source.ReadConfigs(ctx, names)
}

// adopt starts and ends the copy of mirrors as the brokers list them.
func (r *runner) adopt(mirrors []*v1.Mirror) {
	listed := map[string]*v1.Mirror{}
	for _, m := range mirrors {
		listed[m.GetTopic()] = m
	}
	ended := map[string]string{} // the reason, by topic
	var adopted []string
	r.update(func() {
		for name, t := range r.topics {
			if listed[name].GetUid() != t.uid {
				ended[name] = "its mirror has been deleted: to copy it again, run `malachi mirror recopy`"
				r.drop(name, true)
			}
		}
		for _, m := range mirrors {
			name := m.GetTopic()
			switch m.GetOrigin().GetState() {
			case v1.TopicMirror_COPYING:
				if r.topics[name] == nil {
					r.topics[name] = &topic{name: name, uid: m.GetUid(), origin: m.GetOrigin()}
					delete(r.skipped, name)
					delete(r.retryAt, name)
					adopted = append(adopted, name)
				}
				r.takeEnds(r.topics[name], m)
			case v1.TopicMirror_PROMOTED:
				ended[name] = "it has been promoted"
				r.drop(name, false)
			default:
				ended[name] = "a restore, a recovery or a loss has interrupted its mirror: delete it, or promote it " +
					"with --source-lost"
				r.drop(name, true)
			}
			r.isTaken[name] = true // a mirror that is deleted later stays deleted
		}
	})
	for _, name := range slices.Sorted(maps.Keys(ended)) {
		r.log.tell("topic "+name, "not copied, because "+ended[name])
	}
	for _, name := range adopted {
		r.log.tell("topic "+name, "copying")
	}
}

// drop needs the mutex.
func (r *runner) drop(name string, isFailure bool) {
	if t := r.topics[name]; t != nil {
		t.isDropped = true
		r.queue.discard(func(p *part) bool { return p.owner == t })
	}
	delete(r.topics, name)
	r.skipped[name] = isFailure
}

// takeEnds passes a listing to the machines, and adds those of new partitions. It needs the mutex.
func (r *runner) takeEnds(t *topic, m *v1.Mirror) {
	for i, listed := range m.GetPartitions() {
		if i == len(t.partitions) {
			at := place{t.name, int32(i)}
			cfg := copier.Config{Skips: r.skips[at]}
			t.partitions = append(t.partitions,
				&part{place: at, owner: t, machine: copier.New(cfg), at: source.Partition{Leader: source.NoLeader}})
		}
		p := t.partitions[i]
		p.start = max(p.start, listed.GetStartOffset())
		if listed.EndOffset == nil {
			continue
		}
		// The brokers send durations, so their clocks need not agree with the copier's.
		report := listed.GetReport()
		lag := m.GetAge().AsDuration()
		if report != nil {
			lag = report.GetLag().AsDuration()
		}
		accepted := mirror.Acceptance{Start: listed.GetAcceptedStartOffset()}
		if age := listed.GetAcceptedLagAge(); age != nil {
			accepted.LagTime = now() - storage.Time(age.AsDuration())
		}
		p.machine.SetEnd(copier.Stored{
			End: listed.GetEndOffset(), IsReported: report != nil, HasMovedGroup: len(m.GetMovedGroups()) > 0,
			Accepted: accepted,
			Report: mirror.Report{
				CaughtUp: now() - storage.Time(lag), Stop: report.GetStop(), StopOffset: report.GetStopOffset(),
				IsFirstCopy: report.GetFirstCopy(),
			},
		})
	}
}

// followTopic applies the source's metadata, and reports whether the source could describe the
// topic.
func (r *runner) followTopic(
	ctx context.Context, t *topic, cluster *source.Cluster, settings map[string]source.Configs,
) bool {
	found := cluster.Topics[t.name]
	identity, isKnown := cluster.Identify(t.name)
	if !isKnown {
		r.log.warn(ctx, "topic "+t.name, found.Err)
		return false
	}
	isSame := copier.Identify(t.origin, identity, 0) == copier.Running
	read, isRead := settings[t.name]
	if isRead && isSame {
		r.followSettings(ctx, t, read)
	}
	identity.IsDenied = identity.IsDenied || (isSame && errors.Is(t.settings.Err, source.ErrDenied))
	isCompacted, window := findCompaction(t.settings)
	var leaderless []place
	r.update(func() {
		t.hasSource = isSame
		for _, p := range t.partitions {
			stop := copier.Identify(t.origin, identity, p.number)
			p.at = source.Partition{Leader: source.NoLeader}
			if stop == copier.Running {
				p.at = found.Partitions[p.number]
			}
			if stop == copier.Running && p.at.Leader == source.NoLeader {
				leaderless = append(leaderless, p.place)
			}
			p.machine.SetSource(copier.Source{
				IsKnown: t.settings.Values != nil, Stop: stop, Leader: p.at.Leader, LeaderEpoch: p.at.LeaderEpoch,
				IsCompacted: isCompacted, TombstoneRetention: window, IsPurged: isPurged(t.name, t.settings),
			})
		}
	})
	if len(leaderless) > 0 {
		r.log.warn(ctx, "waiting for the source", fmt.Errorf("partition %s has no leader", leaderless[0]))
	}
	return true
}

// tellUnmatched names each pattern of --topics that selects no topic.
func (c *clusters) tellUnmatched(cluster *source.Cluster, selected flags.Patterns) {
	for _, one := range selected {
		if one.Excludes || len(selectTopics(cluster, flags.Patterns{one})) > 0 {
			continue
		}
		text := "no topic that the source shows to this user matches yet"
		if strings.Contains(one.Text, ".*") || strings.ContainsAny(one.Text, `^$+?|()[]\`) {
			text += ": patterns are not regular expressions, and only * and a leading ! are special, as in 'orders*'"
		}
		c.log.tell("--topics "+one.Text, text)
	}
}
