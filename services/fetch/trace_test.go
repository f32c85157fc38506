package fetch

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// valueTracer joins the values of the decoded records. It panics if it is given a batch.
type valueTracer struct {
	Tracer
	values string
}

func (v *valueTracer) FetchedRecord(_ storage.TopicUID, r batch.Record, _ time.Time) {
	v.values += string(r.Value)
}

func TestFeedTracesOnlyItsOwnRecords(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		tracer := &valueTracer{}
		l.change(func() { l.s.deps.Tracer = tracer })
		l.followKey("ann")
		l.write("bob=a", "ann=b", "ann=c")
		if tracer.values != "bc" {
			t.Errorf("traced %q, want bc", tracer.values)
		}
	})
}
