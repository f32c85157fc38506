package mirror

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
)

const (
	// layoutTimeout bounds a call that creates or seals many partitions.
	layoutTimeout = 90 * time.Second
	// refusalPause follows a refused creation or resize, which a new grant can allow.
	refusalPause = time.Minute
)

var errNameTaken = errors.New("a topic that is not a mirror has this name: leave it out of --topics, or delete " +
	"that topic and run `malachi mirror recopy`")

// layoutWork is what the mirrors lack of a source.
type layoutWork struct {
	cluster *source.Cluster
	missing []string // topics without a mirror
	grown   []*topic // mirrors with too few partitions
}

func (w layoutWork) isEmpty() bool { return len(w.missing) == 0 && len(w.grown) == 0 }

// planLayouts needs the mutex.
func (r *runner) planLayouts(cluster *source.Cluster, selected []string) layoutWork {
	work := layoutWork{cluster: cluster}
	for _, name := range selected {
		retryAt, wasRefused := r.retryAt[name]
		if wasRefused && (r.flags.exitAtEnd || time.Now().Before(retryAt)) {
			continue
		}
		t := r.topics[name]
		switch {
		case !r.isTaken[name]:
			work.missing = append(work.missing, name)
		case t != nil && t.hasSource && len(cluster.Topics[name].Partitions) > len(t.partitions):
			work.grown = append(work.grown, t)
		}
	}
	return work
}

// changeLayouts creates mirrors and adds partitions, which followTopics then adopts. That can take
// minutes, so it has its own loop. It may get work twice, which the brokers do only once.
func (r *runner) changeLayouts(ctx context.Context) {
	for {
		var work layoutWork
		select {
		case work = <-r.layouts:
		case <-ctx.Done():
			return
		}
		each.Run(len(work.grown), concurrency, func(i int) {
			t := work.grown[i]
			err := r.addPartitions(ctx, t, len(work.cluster.Topics[t.name].Partitions))
			r.noteLayoutResult(ctx, t.name, "its new partitions are not copied", err)
		})
		settings := r.source.ReadConfigs(ctx, work.missing)
		each.Run(len(work.missing), concurrency, func(i int) {
			name := work.missing[i]
			err := r.createMirror(ctx, name, work.cluster, settings[name], creation{policy: r.flags.policy})
			if findReason(err) == v1.Reason_TOPIC_EXISTS {
				err = r.checkExisting(ctx, name)
			}
			r.noteLayoutResult(ctx, name, "not copied", err)
		})
	}
}

// noteLayoutResult takes the result of a creation or a resize. effect describes a failure.
func (r *runner) noteLayoutResult(ctx context.Context, name, effect string, err error) {
	switch {
	case err == nil:
		r.view(func() {
			_, wasRefused := r.retryAt[name]
			if wasRefused && r.topics[name] != nil {
				delete(r.skipped, name)
			}
			delete(r.retryAt, name)
		})
		r.refresh.raise()
	case isTemporary(err) || ctx.Err() != nil:
		r.log.warn(ctx, "topic "+name+": "+effect+" yet", err)
	default:
		r.log.tell("topic "+name, effect+": "+exit.Message(err))
		r.view(func() {
			r.skipped[name] = true
			r.retryAt[name] = time.Now().Add(refusalPause)
		})
		r.refresh.raise()
	}
}

func (r *runner) addPartitions(ctx context.Context, t *topic, count int) error {
	_, err := session.CallWithTimeout(ctx, r.here, layoutTimeout, "add partitions",
		r.here.Mirrors().AddMirrorPartitions,
		&v1.AddMirrorPartitionsRequest{Topic: t.name, Uid: t.uid, Partitions: int32(count)})
	return err
}

// creation is what the operator chooses for a new mirror.
type creation struct {
	policy        string
	reusesOffsets bool
}

func (c *clusters) createMirror(
	ctx context.Context, name string, cluster *source.Cluster, settings source.Configs, chosen creation,
) error {
	req, err := buildCreation(name, cluster, settings, c.source.ReadBounds(ctx, cluster.Topics[name].Partitions))
	if err != nil {
		return err
	}
	req.Policy, req.ReuseOffsets = chosen.policy, chosen.reusesOffsets
	_, err = session.CallWithTimeout(ctx, c.here, layoutTimeout, "create mirror", c.here.Mirrors().CreateMirror, req)
	return err
}

// buildCreation fails if any of the source's responses is an error.
func buildCreation(
	name string, cluster *source.Cluster, settings source.Configs, bounds []source.Bounds,
) (*v1.CreateMirrorRequest, error) {
	found := cluster.Topics[name]
	req := &v1.CreateMirrorRequest{
		Topic: name, SourceCluster: cluster.ID, SourceTopicId: found.ID, Nonce: rand.Text(),
		Overrides: dropDefaults(chooseOverrides(settings)),
	}
	err := cmp.Or(found.Err, settings.Err)
	for _, b := range bounds {
		req.StartOffsets = append(req.StartOffsets, b.Start)
		err = cmp.Or(err, b.Err)
	}
	return req, err
}

// checkExisting succeeds if a name that is in use has a mirror, as after another copier's creation.
func (r *runner) checkExisting(ctx context.Context, name string) error {
	found, err := r.listMirrors(ctx, name)
	if err != nil || len(found) > 0 {
		return err
	}
	r.view(func() { r.isTaken[name] = true })
	return errNameTaken
}
