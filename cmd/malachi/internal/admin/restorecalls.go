package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	// planPage is the number of topics planned per call, and so the step of the progress report.
	planPage = 100
	// concurrentRestores is the number of topics restored at a time.
	concurrentRestores = 8
	// concurrentAdoptions is lower, because each adoption buffers objects in the broker.
	concurrentAdoptions = 4
)

// planRestore returns the plan of all pages, and reports its progress. complete may be nil.
func planRestore(
	ctx context.Context, s *session.Session, f restoreFlags, complete *timestamppb.Timestamp, std terminal.Streams,
) (*v1.PlanRestoreResponse, error) {
	req := &v1.PlanRestoreRequest{
		From: f.from, Cluster: f.cluster, WithoutPolicies: f.topic != "", Topic: f.topic, As: f.as,
		WithoutUnreachable: f.withoutUnreachable, Page: &v1.PageRequest{PageSize: planPage},
		IgnoreSchemaConflicts: f.ignoreSchemas, CompleteTime: complete, RewindGroups: f.rewindGroups,
		WithDeleted: f.withDeleted, AcceptOlderState: f.acceptOlderState, RestoreId: f.id,
		RewindTime: f.rewindTime,
	}
	var planned []*v1.RestorableTopic
	var advice string
	var earliest, rewindTime *timestamppb.Timestamp
	for began := time.Now(); ; {
		stop := terminal.ShowProgress(std.Err, func() string {
			return fmt.Sprintf("planning, %v", time.Since(began).Round(time.Second))
		})
		page, err := session.CallWithTimeout(ctx, s, session.LongCall, "plan restore", s.Admin().PlanRestore, req)
		stop()
		if err != nil {
			return nil, err
		}
		if req.GetPage().GetPageToken() != "" {
			page.CompleteTime = chooseEarlier(earliest, page.GetCompleteTime())
			page.RewindTime = chooseEarlier(rewindTime, page.GetRewindTime())
		}
		earliest, rewindTime = page.GetCompleteTime(), page.GetRewindTime()
		planned = append(planned, page.GetTopics()...)
		advice = cmp.Or(advice, page.GetTransactionAdvice())
		if page.GetNextPageToken() == "" {
			page.Topics, page.TransactionAdvice = planned, advice
			return page, nil
		}
		terminal.Say(std.Err, "planned %s so far", terminal.Count(len(planned), "topic"))
		req.Cluster = page.GetCluster()
		req.Page.PageToken = page.GetNextPageToken()
	}
}

// selectTopics applies --uid to a plan, and gives each name to the newest of its topics. The older
// ones were probably deleted, but the bucket does not say so.
func selectTopics(plan *v1.PlanRestoreResponse, f restoreFlags) {
	if f.uid != "" {
		plan.Topics = slices.DeleteFunc(plan.Topics, func(t *v1.RestorableTopic) bool { return t.GetUid() != f.uid })
		return
	}
	newest := map[string]time.Time{}
	add := func(name string, created time.Time) {
		if created.After(newest[name]) {
			newest[name] = created
		}
	}
	for _, t := range plan.GetTopics() {
		if !t.GetDeleted() {
			add(t.GetName(), t.GetCreateTime().AsTime())
		}
	}
	for _, t := range plan.GetOmitted() {
		add(t.GetName(), t.GetCreateTime().AsTime())
	}
	for _, t := range plan.GetTopics() {
		if t.GetDeleted() {
			t.NotRestorable = fmt.Sprintf("it was deleted; restore it with `%s`", formatRestoreOf(plan, f, t))
		} else if t.GetNotRestorable() == "" && t.GetCreateTime().AsTime().Before(newest[t.GetName()]) {
			t.NotRestorable = fmt.Sprintf("a newer topic has its name; restore this one with `%s --as NAME`",
				formatRestoreOf(plan, f, t))
		}
	}
}

// formatRestoreOf returns the command that restores exactly one topic of a plan.
func formatRestoreOf(plan *v1.PlanRestoreResponse, f restoreFlags, t *v1.RestorableTopic) string {
	return fmt.Sprintf("malachi restore --from '%s' --cluster %s --topic %s --uid %s",
		strings.ReplaceAll(f.from, "'", `'\''`), plan.GetCluster(), t.GetName(), t.GetUid())
}

// restoreTopic restores a topic of a plan, or finishes an earlier restore of it.
func restoreTopic(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse, t *v1.RestorableTopic,
) (_ *v1.RestoreTopicResponse, err error) {
	if !t.GetAlreadyRestored() || t.GetNotice() != "" { // the notice says that schemas are missing
		resp, err := session.CallWithTimeout(ctx, s, session.LongCall, "restore topic "+t.GetName(),
			s.Admin().RestoreTopic, &v1.RestoreTopicRequest{
				From: f.from, Cluster: plan.GetCluster(), Uid: t.GetUid(), As: f.as,
				WithoutUnreachable: f.withoutUnreachable, IgnoreSchemaConflicts: f.ignoreSchemas,
				CompleteTime: plan.GetCompleteTime(), RewindGroups: f.rewindGroups,
				WithDeleted: t.GetDeleted(), AcceptOlderState: f.acceptOlderState, RestoreId: f.id,
				RewindTime: f.rewindTime, WithoutAdoption: f.declinesAdoption,
			})
		e, ok := errors.AsType[*client.Error](err)
		isComplete := ok && e.Reason == v1.Reason_TOPIC_EXISTS // another restore has added them
		if !t.GetAlreadyRestored() || !isComplete {
			return resp, err
		}
	}
	if f.as != "" {
		_, err = session.CallWithTimeout(ctx, s, session.LongCall, "adopt topic "+f.as, s.Admin().AdoptTopic,
			&v1.AdoptTopicRequest{Topic: f.as})
	}
	return &v1.RestoreTopicResponse{Topic: t}, err
}

// restoreResult is the outcome of one topic's restore, valid once done is closed.
type restoreResult struct {
	done chan struct{}
	resp *v1.RestoreTopicResponse
	err  error
}

// startRestores restores the restorable topics of a plan in the background, and returns a result
// for each topic. Topics of the same name and age take turns, so that the first one gets the name.
func startRestores(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse,
) (results []restoreResult, wait func()) {
	results = make([]restoreResult, len(plan.GetTopics()))
	for i := range results {
		results[i].done = make(chan struct{})
	}
	var starting sync.WaitGroup
	starting.Go(func() {
		var running errgroup.Group
		running.SetLimit(concurrentRestores)
		latest := map[string]*restoreResult{}
		for i, t := range plan.GetTopics() {
			if t.GetNotRestorable() != "" {
				continue
			}
			if earlier := latest[t.GetName()]; earlier != nil {
				<-earlier.done
			}
			r := &results[i]
			latest[t.GetName()] = r
			running.Go(func() error {
				defer close(r.done)
				r.resp, r.err = restoreTopic(ctx, s, f, plan, t)
				return nil
			})
		}
		_ = running.Wait() // the errors are in the results
	})
	return results, starting.Wait
}

// adoptRestored adopts the topics that this restore, or an earlier run of it, has brought here.
func adoptRestored(ctx context.Context, s *session.Session, std terminal.Streams, results []restoreResult) []error {
	var names []string
	for _, r := range results {
		if r.resp != nil && r.err == nil {
			names = append(names, r.resp.GetTopic().GetName())
		}
	}
	if err := adoptTopics(ctx, s, std, names); err != nil {
		return []error{err, errors.New("keep the source bucket until `malachi restore adopt` has succeeded")}
	}
	return nil
}

// maxAdoptionFaults limits the errors that adoptTopics reports.
const maxAdoptionFaults = 5

// adoptTopics adopts several topics at a time. One that fails does not stop the others.
func adoptTopics(ctx context.Context, s *session.Session, std terminal.Streams, names []string) error {
	watch := watchBuckets(ctx, s, &std)
	stop := showElapsed(std, func() string {
		if st := watch.latest.Load(); st.GetForeignSegments() > 0 {
			return "copying, " + terminal.Count(st.GetForeignSegments(), "segment") + " left in the cluster"
		}
		return "copying"
	})
	faults := make([]error, len(names))
	var copied atomic.Uint64
	var running errgroup.Group
	running.SetLimit(concurrentAdoptions)
	for i, name := range names {
		running.Go(func() error {
			resp, err := session.CallWithTimeout(ctx, s, session.LongCall, "adopt topic "+name, s.Admin().AdoptTopic,
				&v1.AdoptTopicRequest{Topic: name})
			faults[i] = err
			if resp.GetSegments() > 0 {
				copied.Add(resp.GetSegments())
				sayAboveProgress(std.Err, fmt.Sprintf("%s: copied %s, %s",
					name, terminal.Count(resp.GetSegments(), "segment"), terminal.Count(resp.GetBytes(), "byte")))
			}
			return nil
		})
	}
	_ = running.Wait() // the errors are in faults
	stop()
	watch.stop()
	faults = slices.DeleteFunc(faults, func(err error) bool { return err == nil })
	if more := len(faults) - maxAdoptionFaults; more > 0 { // they usually have one cause
		faults = append(faults[:maxAdoptionFaults], errors.New("and "+terminal.Count(more, "more topic")))
	}
	err := errors.Join(faults...)
	if err == nil && copied.Load() == 0 {
		terminal.Say(std.Err, "nothing to copy: no segment is in another cluster's bucket")
	}
	return err
}
