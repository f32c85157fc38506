package ingest

import (
	"context"

	"github.com/malachilog/malachi/storage/batch"
)

// recordLimit applies the limit of a topic to the records of one request. It starts with the cached
// limit, and confirms that before its first refusal. It never falls, so both readings of a request
// refuse the same records.
type recordLimit struct {
	known   batch.Limit
	confirm func() (batch.Limit, error) // nil once it has been called
	// failure is the error of confirm. It fails the request, because no record is to blame.
	failure error
}

func (s *service) findLimit(ctx context.Context, topic string) (*recordLimit, error) {
	cached, err := s.appender.FindRecordLimit(ctx, topic, false)
	if err != nil {
		return nil, wrapProduceError(err, false)
	}
	confirm := func() (batch.Limit, error) { return s.appender.FindRecordLimit(ctx, topic, true) }
	return &recordLimit{known: cached, confirm: confirm}, nil
}

// check returns why a record cannot be stored in the topic, or the failure.
func (l *recordLimit) check(r *batch.Record) error {
	if l.known.Check(r) == nil {
		return batch.CheckRecord(r)
	}
	if err := l.refresh(); err != nil {
		return err
	}
	if err := l.known.Check(r); err != nil {
		return err
	}
	return batch.CheckRecord(r)
}

// checkBytes is check for a record of which only a lower bound of the size is known.
func (l *recordLimit) checkBytes(n int) error {
	if n <= int(l.known) {
		return nil
	}
	if err := l.refresh(); err != nil || n <= int(l.known) {
		return err
	}
	return l.known.Exceeded()
}

func (l *recordLimit) refresh() error {
	if l.confirm == nil {
		return l.failure
	}
	current, err := l.confirm()
	l.known, l.confirm = max(l.known, current), nil
	if err != nil {
		l.failure = wrapProduceError(err, false)
	}
	return l.failure
}
