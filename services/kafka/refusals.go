package kafka

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/storage"
)

var (
	errAfterFailure = fmt.Errorf("an earlier batch for this partition has failed: send the batches again in order: %w",
		storage.ErrUnavailable)
	errUnproven = fmt.Errorf("the previous batch for this partition used another connection: "+
		"send this one again, to keep their order: %w", storage.ErrUnavailable)
	errAfterRefusal = Fail(kerr.OutOfOrderSequenceNumber,
		"the previous batch for this partition was refused: reuse its sequence, or start a new epoch")
)

// hashTopic returns pipeline.Stream.Topic.
func (s *Server) hashTopic(key topicKey) uint64 { return maphash.Comparable(s.topicSeed, key) }

// checkSequence refuses a write that would overtake a failed batch of its producer.
func (c *conn) checkSequence(w *write) error {
	if !w.idempotent {
		return nil
	}
	switch c.gaps.Check(w.place) {
	case pipeline.Unproven:
		return errUnproven
	case pipeline.Retry:
		return errAfterFailure
	case pipeline.OutOfOrder:
		return errAfterRefusal
	default:
		return nil
	}
}

// reportFailure puts the error of a write into its response, and keeps the producer's later batches
// behind it. The connection stays open if possible, because it also serves other partitions, and
// clients wait longer after each disconnect.
func (c *Call) reportFailure(ctx context.Context, w *write) {
	c.noteFailure(w.topic, w.err)
	w.response.ErrorCode, w.response.ErrorMessage = c.Report(ctx, w.err)
	if !errors.Is(w.err, errUnproven) && !errors.Is(w.err, errMoved) {
		c.Warn(ctx, "a batch of a Kafka producer failed",
			"topic", fmt.Sprintf("%.300s", access.Redact(w.topic)), "error", *w.response.ErrorMessage)
	}
	isFinal := !kerr.TypedErrorForCode(w.response.ErrorCode).Retriable
	switch {
	case c.noResponse: // without acks, only a disconnect signals a failure
		c.hangUp = true
	case !w.idempotent:
	case errors.Is(w.err, kerr.InvalidProducerEpoch): // the later batches are fenced too
	case w.order.appended:
		// The batch was accepted, so later requests may be past checkSequence. The producer resends
		// them in order on a new connection. After any other failure, no later request has begun.
		c.hangUp = true
	case !c.conn.gaps.Fail(w.place, isFinal):
		c.hangUp = true
	}
}
