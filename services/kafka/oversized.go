package kafka

import (
	"context"
	"reflect"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage"
)

// refusalCost bounds the memory of the response to one byte of an oversized commit.
const refusalCost = 16

// refuseOversized returns a variant of the API that responds with TooLarge.
func (a *API) refuseOversized() *API {
	refusal := *a
	refusal.inPortions = true
	refusal.MaxBytes = storage.MaxRequestBytes
	refusal.serve = func(ctx context.Context, c *Call, req kmsg.Request, res kmsg.Response) error {
		c.Warn(ctx, "refused an oversized Kafka request",
			"error", limitRequest(kmsg.NameForKey(req.Key()), a.MaxBytes).Exceeded(c.size))
		code, _ := c.Report(ctx, a.TooLarge)
		field := reflect.ValueOf(res).Elem().FieldByName("ErrorCode")
		if !field.IsValid() {
			return c.refuseCommit(ctx, res, code)
		}
		field.SetInt(int64(code))
		c.conn.setReadTimeout(bodyTimeout)
		_, err := c.conn.in.Discard(c.size)
		return err
	}
	return &refusal
}

// refuseCommit gives each partition of an OffsetCommit or a TxnOffsetCommit an error code. Clients
// take a response without partitions for a success, and kmsg could need decodeCost to find them.
func (c *Call) refuseCommit(ctx context.Context, res kmsg.Response, code int16) error {
	if err := c.Ticket.Arrived(ctx, int64(c.size)); err != nil {
		return err
	}
	if err := c.conn.reserve(ctx, c.Ticket, c.size); err != nil {
		return err
	}
	body := c.borrow(c.size)
	if err := c.conn.readBody(body); err != nil {
		return err
	}
	if err := c.conn.reserve(ctx, c.Ticket, c.size*refusalCost); err != nil {
		return err
	}
	in := commitWalker{Walker: Walker{kbin.Reader{Src: body}, res.IsFlexible()}}
	in.readClientID()
	switch res := res.(type) {
	case *kmsg.OffsetCommitResponse:
		in.skipCommitHeader(res.Version)
		return in.visitTopics(func(key topicKey, numbers []int32) {
			entries := make([]kmsg.OffsetCommitResponseTopicPartition, len(numbers))
			for i, number := range numbers {
				entries[i].Partition, entries[i].ErrorCode = number, code
			}
			res.Topics = append(res.Topics,
				kmsg.OffsetCommitResponseTopic{Topic: key.name, TopicID: key.id, Partitions: entries})
		})
	case *kmsg.TxnOffsetCommitResponse:
		in.skipTransactionHeader(res.Version)
		return in.visitTopics(func(key topicKey, numbers []int32) {
			entries := make([]kmsg.TxnOffsetCommitResponseTopicPartition, len(numbers))
			for i, number := range numbers {
				entries[i].Partition, entries[i].ErrorCode = number, code
			}
			res.Topics = append(res.Topics,
				kmsg.TxnOffsetCommitResponseTopic{Topic: key.name, TopicID: key.id, Partitions: entries})
		})
	}
	return storage.ErrTooLarge
}

// commitWalker finds the partitions of a commit. Skipping the header sets its other fields.
type commitWalker struct {
	Walker
	byID, hasTimestamp, hasLeaderEpoch bool
}

func (w *commitWalker) skipCommitHeader(version int16) {
	w.byID, w.hasTimestamp, w.hasLeaderEpoch = version >= 10, version == 1, version >= 6
	w.SkipString() // group
	w.Int32()      // generation
	w.SkipString() // member
	if version >= 7 {
		w.SkipString() // instance
	}
	if version >= 2 && version <= 4 {
		w.Int64() // retention
	}
}

func (w *commitWalker) skipTransactionHeader(version int16) {
	w.byID, w.hasLeaderEpoch = version >= 6, version >= 2
	w.SkipString() // transactional ID
	w.SkipString() // group
	w.Int64()      // producer
	w.Int16()      // epoch
	if version >= 3 {
		w.Int32()      // generation
		w.SkipString() // member
		w.SkipString() // instance
	}
}

func (w *commitWalker) visitTopics(visit func(key topicKey, partitions []int32)) error {
	topics := w.Length()
	if err := checkListed(int(topics)); err != nil {
		return err
	}
	for ; topics > 0 && w.Ok(); topics-- {
		var key topicKey
		if w.byID {
			key.id = w.Uuid()
		} else {
			key.name = string(w.readString())
		}
		var numbers []int32
		for left := w.Length(); left > 0 && w.Ok(); left-- {
			numbers = append(numbers, w.readPartition())
		}
		w.SkipTags()
		visit(key, numbers)
	}
	if !w.Ok() {
		return ErrMalformed
	}
	return nil
}

func (w *commitWalker) readPartition() (number int32) {
	number = w.Int32()
	w.Int64() // offset
	if w.hasTimestamp {
		w.Int64()
	}
	if w.hasLeaderEpoch {
		w.Int32()
	}
	w.SkipString() // metadata
	w.SkipTags()
	return number
}
