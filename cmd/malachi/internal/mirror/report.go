package mirror

import (
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

const (
	// idleReportInterval bounds the lag that the brokers show for a partition without new records.
	idleReportInterval = 30 * time.Second
	// reportSpacing lengthens both intervals if there are many topics. It limits the metadata
	// writes of routine reports to 100 a second.
	reportSpacing    = 10 * time.Millisecond
	progressInterval = 10 * time.Second
)

// sendReports reports to the brokers, and prints the progress.
func (r *runner) sendReports(ctx context.Context) {
	var shown totals
	shownAt := time.Now()
	for ctx.Err() == nil {
		r.report(ctx, false)
		if time.Since(shownAt) >= progressInterval {
			shownAt = time.Now()
			shown = r.showProgress(shown)
		}
		await(ctx, nil, refreshPause)
	}
}

// showProgress returns the totals, and prints them if they have changed.
func (r *runner) showProgress(previous totals) totals {
	t := r.sum()
	if t.records != previous.records || t.behind != previous.behind {
		terminal.Say(r.log.w, "copied %s (%s); %s behind; %s stopped", terminal.Count(t.records, "record"),
			terminal.Size(t.bytes), terminal.Count(t.behind, "offset"), terminal.Count(t.stopped, "partition"))
	}
	return t
}

// listDueReports needs the mutex. A call is a metadata write, so once a partition is due, the call
// also takes the topic's other changes, and the idle partitions that would be due soon.
func (r *runner) listDueReports(t *topic, isFinal bool) (reports []mirror.Report) {
	busyInterval := max(interval, time.Duration(len(r.topics))*reportSpacing)
	idleInterval := max(idleReportInterval, busyInterval)
	isDue := isFinal
	for _, p := range t.partitions {
		report, ok := p.machine.Report()
		if !ok {
			continue
		}
		report.Partition = p.number
		age := time.Since(p.reportedAt)
		// The time of catching up always advances, so it is news only after a report with lag.
		wasBehind := p.reportedAt.Sub(time.Unix(0, int64(p.reported.CaughtUp))) > interval
		hasChanged := report.SourceEnd != p.reported.SourceEnd || (wasBehind && report != p.reported)
		isUrgent := report.Stop != p.reported.Stop || report.IsFirstCopy != p.reported.IsFirstCopy ||
			report.HasClamped != p.reported.HasClamped
		isDue = isDue || isUrgent || (hasChanged && age >= busyInterval) || age >= idleInterval
		if isFinal || isUrgent || hasChanged || age >= idleInterval/2 {
			reports = append(reports, report)
		}
	}
	if !isDue {
		return nil
	}
	return reports
}

func (r *runner) report(ctx context.Context, isFinal bool) {
	due := map[*topic][]mirror.Report{}
	r.view(func() {
		for _, t := range r.topics {
			reports := r.listDueReports(t, isFinal)
			if len(reports) > 0 {
				due[t] = reports
			}
		}
	})
	topics := slices.Collect(maps.Keys(due))
	each.Run(len(topics), concurrency, func(i int) { r.reportTopic(ctx, topics[i], due[topics[i]]) })
}

func (r *runner) reportTopic(ctx context.Context, t *topic, reports []mirror.Report) {
	req := &v1.ReportMirrorRequest{Topic: t.name, Uid: t.uid}
	// The brokers count the age from the call's arrival, so it includes the longest time for that.
	r.view(func() { req.SettingsAge = durationpb.New(time.Since(t.followedAt.Add(-session.CallTimeout))) })
	for _, report := range reports {
		r.tellStop(t.name, report)
		req.Reports = append(req.Reports, &v1.MirrorReport{
			Partition: report.Partition, SourceEndOffset: report.SourceEnd, Stop: report.Stop,
			StopOffset: report.StopOffset, Lag: durationpb.New(measureLag(report.CaughtUp)),
			FirstCopy: report.IsFirstCopy, ClampedTimestamps: report.HasClamped,
		})
	}
	_, err := session.Call(ctx, r.here, "report progress", r.here.Mirrors().ReportMirror, req)
	reason := findReason(err)
	if reason == v1.Reason_CONFLICT || reason == v1.Reason_TOPIC_NOT_FOUND {
		r.refresh.raise() // it says why the topic is no longer copied
		return
	}
	if err != nil {
		r.log.warn(ctx, "the brokers lack the copier's reports", err)
		return
	}
	r.view(func() {
		for _, report := range reports {
			p := t.partitions[report.Partition]
			p.machine.Reported(report)
			p.reported = report
			p.reportedAt = time.Now()
		}
	})
}

func measureLag(caughtUp storage.Time) time.Duration { return time.Duration(max(now()-caughtUp, 0)) }

func (r *runner) tellStop(topic string, report mirror.Report) {
	subject := "partition " + place{topic, report.Partition}.String()
	if report.Stop != copier.Running {
		r.log.tell(subject, "stopped: "+mirror.ExplainStop(topic, report.Partition, report.Stop, report.StopOffset))
	} else if r.log.swap(subject, "") {
		terminal.Say(r.log.w, "malachi: %s: copying again", subject)
	}
}
