package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/mirror"
	"github.com/malachilog/malachi/storage/mirror/copier"
)

const (
	// idleReportInterval bounds the lag that the brokers show for a partition without new records.
	idleReportInterval = 30 * time.Second
	progressInterval   = 10 * time.Second
)

func (r *runner) sendReports(ctx context.Context) {
	var shown totals
	for shownAt := time.Now(); ctx.Err() == nil; await(ctx, nil, refreshPause) {
		r.report(ctx, false)
		if time.Since(shownAt) < progressInterval {
			continue
		}
		shownAt = time.Now()
		if t := r.sum(); t.records != shown.records || t.behind != shown.behind {
			shown = t
			terminal.Say(r.log.w, "copied %s (%s); %s behind; %s stopped", terminal.Count(t.records, "record"),
				terminal.Size(t.bytes), terminal.Count(t.behind, "offset"), terminal.Count(t.stopped, "partition"))
		}
	}
}

// listDueReports needs the mutex. A call is a metadata write, so it takes all changes of its topic.
func listDueReports(t *topic, isFinal bool) (reports []mirror.Report) {
	isDue := isFinal
	for _, p := range t.partitions {
		report, ok := p.machine.Report()
		if !ok {
			continue
		}
		report.Partition = p.number
		age := time.Since(p.reportedAt)
		wasBehind := p.reportedAt.UnixNano()-int64(p.reported.CaughtUp) > int64(interval)
		hasChanged := report.SourceEnd != p.reported.SourceEnd || (wasBehind && report != p.reported)
		isUrgent := report.Stop != p.reported.Stop
		isDue = isDue || isUrgent || (hasChanged && age >= interval) || age >= idleReportInterval
		if isFinal || isUrgent || hasChanged || age >= idleReportInterval/2 {
			reports = append(reports, report)
		}
	}
	if !isDue {
		return nil
	}
	return reports
}

func (r *runner) report(ctx context.Context, isFinal bool) {
	var topics []*topic
	var due [][]mirror.Report
	r.view(func() {
		for _, t := range r.listTopics() {
			if reports := listDueReports(t, isFinal); len(reports) > 0 {
				topics, due = append(topics, t), append(due, reports)
			}
		}
	})
	each.Run(len(topics), concurrency, func(i int) {
		t := topics[i]
		req := &v1.ReportMirrorRequest{Topic: t.name, Uid: t.uid}
		for _, report := range due[i] {
			r.tellStop(t.name, report)
			req.Reports = append(req.Reports, &v1.MirrorReport{
				Partition: report.Partition, SourceEndOffset: report.SourceEnd, Stop: report.Stop,
				StopOffset: report.StopOffset, Lag: durationpb.New(measureLag(report.CaughtUp)),
			})
		}
		_, err := session.Invoke(ctx, r.here, session.CallTimeout, "report progress", r.here.Mirrors().ReportMirror,
			req)
		if reason := findReason(err); reason == v1.Reason_CONFLICT || reason == v1.Reason_TOPIC_NOT_FOUND {
			r.requestRefresh() // it says why the topic is no longer copied
			return
		}
		r.log.warn(ctx, "the brokers lack the copier's reports", err)
		if err != nil {
			return
		}
		r.view(func() {
			for _, report := range due[i] {
				p := t.partitions[report.Partition]
				p.reported, p.reportedAt = report, time.Now()
			}
		})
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

// totals sum up a copier.
type totals struct {
	records, bytes          uint64
	behind                  int64
	topics, stopped, failed int
	lag                     time.Duration // the highest
}

func (r *runner) sum() (t totals) {
	r.view(func() {
		t = totals{records: r.records, bytes: r.bytes, topics: len(r.topics)}
		for _, isFailure := range r.skipped {
			if isFailure {
				t.failed++
			}
		}
		for _, p := range r.listParts() {
			report, _ := p.machine.Report() // the stored lag counts until the source is checked
			t.behind += max(report.SourceEnd-p.machine.End(), 0)
			if report.CaughtUp > 0 {
				t.lag = max(t.lag, measureLag(report.CaughtUp))
			}
			if report.Stop != copier.Running {
				t.stopped++
			}
		}
	})
	return t
}

func (t totals) writeMetrics(w io.Writer) {
	for _, m := range []struct {
		name, kind, help string
		value            any
	}{
		{"records_total", "counter", "Records that this process has copied.", t.records},
		{"bytes_total", "counter", "Bytes of the batches that this process has appended.", t.bytes},
		{"lag_offsets", "gauge", "Offsets of the source that the mirrors lack.", t.behind},
		{"lag_seconds", "gauge", "The longest time since a partition had caught up.", t.lag.Seconds()},
		{"topics", "gauge", "Mirrors that are being copied.", t.topics},
		{"skipped_topics", "gauge", "Selected topics that cannot be copied.", t.failed},
		{"stopped_partitions", "gauge", "Partitions that have stopped.", t.stopped},
	} {
		fmt.Fprintf(w, "# HELP %[1]s %[2]s\n# TYPE %[1]s %[3]s\n%[1]s %[4]v\n",
			"malachi_copier_"+m.name, m.help, m.kind, m.value)
	}
}

func (r *runner) serveMetrics(ctx context.Context, listener net.Listener) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
		r.sum().writeMetrics(w)
	})
	server := &http.Server{Handler: mux, ReadTimeout: interval, WriteTimeout: interval, IdleTimeout: time.Minute}
	context.AfterFunc(ctx, func() { _ = server.Close() }) // the command is ending
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		r.log.warn(ctx, "--metrics has stopped", err)
		<-ctx.Done() // the copy goes on
	}
}
