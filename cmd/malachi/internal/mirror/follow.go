package mirror

import (
	"context"
	"crypto/rand"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/mirror"
	"github.com/malachilog/malachi/storage/mirror/copier"
)

const (
	// refreshPause is the least time between two reads of the source's metadata.
	refreshPause     = 500 * time.Millisecond
	settingsInterval = time.Minute
	// layoutTimeout bounds a call that creates or seals many partitions.
	layoutTimeout = 90 * time.Second
)

func selectTopics(cluster *source.Cluster, selected patterns) (names []string) {
	for _, name := range slices.Sorted(maps.Keys(cluster.Topics)) {
		if selected.matches(name) && !cluster.Topics[name].IsInternal {
			names = append(names, name)
		}
	}
	return names
}

// followTopics keeps the mirrors in step with the source's topics, and starts a fetch loop for each
// of its leaders.
func (r *runner) followTopics(ctx context.Context, start func(func(context.Context))) {
	for ctx.Err() == nil {
		r.log.warn(ctx, "waiting to follow the source's topics", r.reconcile(ctx))
		var added []int32
		r.view(func() {
			for _, p := range r.listParts() {
				if leader := p.at.Leader; leader != source.NoLeader && !r.leaders[leader] {
					r.leaders[leader], added = true, append(added, leader)
				}
			}
			r.fetchers = len(r.leaders)
		})
		for _, leader := range added {
			start(func(ctx context.Context) { r.readLeader(ctx, leader) })
		}
		await(ctx, nil, refreshPause)
		await(ctx, r.refresh, interval-refreshPause)
	}
}

func (r *runner) requestRefresh() {
	select {
	case r.refresh <- struct{}{}:
	default:
	}
}

func (r *runner) reconcile(ctx context.Context) error {
	mirrors, err := r.listMirrors(ctx, "")
	if err != nil {
		return err
	}
	mirrors = slices.DeleteFunc(mirrors, func(m *v1.Mirror) bool { return !r.selected.matches(m.GetTopic()) })
	r.adopt(mirrors)
	cluster, err := r.source.Describe(ctx, listNames(slices.DeleteFunc(mirrors, isPromoted)))
	if err != nil {
		return err
	}
	var topics []*topic
	var fresh []string
	r.view(func() {
		topics = r.listTopics()
		fresh = slices.DeleteFunc(selectTopics(cluster, r.selected), func(name string) bool {
			_, isSkipped := r.skipped[name]
			return r.seen[name] || isSkipped
		})
	})
	settings := r.readSettings(ctx, cluster, topics, fresh)
	var isIncomplete atomic.Bool
	each.Run(len(topics), concurrency, func(i int) {
		if !r.followTopic(ctx, topics[i], cluster, settings) {
			isIncomplete.Store(true)
		}
	})
	each.Run(len(fresh), concurrency, func(i int) { r.create(ctx, fresh[i], cluster, settings[fresh[i]]) })
	r.update(func() { r.hasAll = len(fresh) == 0 && !isIncomplete.Load() })
	return nil
}

// readSettings reads those that are unknown, and all once a minute.
func (r *runner) readSettings(
	ctx context.Context, cluster *source.Cluster, topics []*topic, fresh []string,
) map[string]source.Configs {
	names, isDue := slices.Clone(fresh), time.Since(r.settingsAt) >= settingsInterval
	if isDue {
		r.settingsAt = time.Now()
	}
	for _, t := range topics {
		if _, exists := cluster.Topics[t.name]; exists && (isDue || t.settings.Values == nil || t.settings.Err != nil) {
			names = append(names, t.name)
		}
	}
	return r.source.ReadConfigs(ctx, names)
}

// adopt starts and ends the copy of mirrors as the brokers list them.
func (r *runner) adopt(mirrors []*v1.Mirror) {
	ended, listed := map[string]string{}, map[string]*v1.Mirror{}
	var adopted []string
	r.update(func() {
		for _, m := range mirrors {
			listed[m.GetTopic()] = m
		}
		for name, t := range r.topics {
			if listed[name].GetUid() != t.uid {
				ended[name] = "its mirror has been deleted: restart the copier to copy it again"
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
			r.seen[name] = true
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
		r.discardChunks(func(p *part) bool { return p.owner == t })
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
			cfg.AcceptGap = r.initial[t.name] && parsePatterns(r.flags.acceptGap).matches(t.name)
			t.partitions = append(t.partitions,
				&part{place: at, owner: t, machine: copier.New(cfg), at: source.Partition{Leader: source.NoLeader}})
		}
		p, report := t.partitions[i], listed.GetReport()
		p.start = max(p.start, listed.GetStartOffset())
		if listed.EndOffset == nil {
			continue
		}
		lag := m.GetAge().AsDuration()
		if report != nil {
			lag = report.GetLag().AsDuration()
		}
		p.machine.SetEnd(copier.Stored{End: listed.GetEndOffset(), IsReported: report != nil, Report: mirror.Report{
			CaughtUp: now() - storage.Time(lag), Stop: report.GetStop(), StopOffset: report.GetStopOffset(),
		}})
	}
}

// followTopic applies the source's metadata, and reports whether the mirror has all partitions.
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
	if read, isRead := settings[t.name]; isRead && isSame {
		r.followSettings(ctx, t, read)
	}
	identity.IsDenied = identity.IsDenied || (isSame && errors.Is(t.settings.Err, source.ErrDenied))
	isCompacted, window := findCompaction(t.settings)
	var count int
	r.update(func() {
		t.hasSource, count = isSame, len(t.partitions)
		for _, p := range t.partitions {
			stop := copier.Identify(t.origin, identity, p.number)
			p.at = source.Partition{Leader: source.NoLeader}
			if stop == copier.Running {
				p.at = found.Partitions[p.number]
			}
			p.machine.SetSource(copier.Source{
				IsKnown: t.settings.Values != nil, Stop: stop, Leader: p.at.Leader, LeaderEpoch: p.at.LeaderEpoch,
				IsCompacted: isCompacted, TombstoneRetention: window,
			})
		}
	})
	if !isSame || len(found.Partitions) <= count {
		return true
	}
	_, err := session.Invoke(ctx, r.here, layoutTimeout, "add partitions", r.here.Mirrors().AddMirrorPartitions,
		&v1.AddMirrorPartitionsRequest{Topic: t.name, Uid: t.uid, Partitions: int32(len(found.Partitions))})
	r.log.warn(ctx, "topic "+t.name+" lacks partitions of its source", err)
	if err == nil {
		r.requestRefresh()
	} else if !isTemporary(err) {
		r.view(func() { r.skipped[t.name] = true })
		return true
	}
	return false
}

// create creates a mirror, which the next round adopts.
func (r *runner) create(ctx context.Context, name string, cluster *source.Cluster, settings source.Configs) {
	err := r.tryCreate(ctx, name, cluster, settings)
	if err == nil {
		r.requestRefresh()
		return
	}
	if isTemporary(err) || ctx.Err() != nil {
		r.log.warn(ctx, "topic "+name+" is not created yet", err)
		return
	}
	text := exit.Message(err)
	if findReason(err) == v1.Reason_TOPIC_EXISTS {
		found, err := r.listMirrors(ctx, name)
		if err != nil || len(found) > 0 { // another copier has created it
			return
		}
		text = "a topic that is not a mirror has this name: delete that topic, or leave it out of --topics"
	}
	r.log.tell("topic "+name, "not copied: "+text)
	// A grant in the source should not need a restart.
	if r.flags.exitAtEnd || !errors.Is(err, source.ErrDenied) {
		r.update(func() { r.drop(name, true) })
		r.requestRefresh()
	}
}

func (r *runner) tryCreate(ctx context.Context, name string, cluster *source.Cluster, settings source.Configs) error {
	found := cluster.Topics[name]
	if err := errors.Join(found.Err, settings.Err); err != nil {
		return err
	}
	req := &v1.CreateMirrorRequest{
		Topic: name, SourceCluster: cluster.ID, SourceTopicId: found.ID, Policy: r.flags.policy, Nonce: rand.Text(),
		Overrides: chooseOverrides(settings), ReuseOffsets: r.flags.reuseOffsets && r.initial[name],
	}
	for _, b := range r.source.ReadBounds(ctx, found.Partitions) {
		if b.Err != nil {
			return b.Err
		}
		req.StartOffsets = append(req.StartOffsets, b.Start)
	}
	_, err := session.Invoke(ctx, r.here, layoutTimeout, "create mirror", r.here.Mirrors().CreateMirror, req)
	return err
}
