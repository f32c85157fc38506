package sim

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var keys = []string{"k0", "k1", "k2", "k3"}

// tokenBytes is the length of the random text with which a value starts.
const tokenBytes = 16

func (r *run) newValue() string { return fmt.Sprintf("%0*x", tokenBytes, r.rng.Uint64()) }

// newRecords adds n values to the model, for the keys from first on.
func (r *run) newRecords(t *model.Topic, first string, n int, route model.Route) (all []*model.Record) {
	for i := range n {
		all = append(all, t.Write(keys[(slices.Index(keys, first)+i)%len(keys)], r.newValue(), route))
	}
	return all
}

func toNative(records ...*model.Record) (out []client.Record) {
	for _, r := range records {
		next := client.Record{
			Key: model.ToBytes(r.Key), Value: model.ToBytes(r.Value), Tombstone: r.Value == "",
			Time: r.Time(), NullHeaders: true,
		}
		for _, h := range r.Headers() {
			next.Headers = append(next.Headers, client.Header{Key: h.Key, Value: model.ToBytes(h.Value)})
		}
		out = append(out, next)
	}
	return out
}

// toMessages returns records as a client without an SDK sends them.
func toMessages(records ...*model.Record) (out []*v1.Record) {
	toPayload := func(text string) *v1.Payload {
		if data := model.ToBytes(text); data != nil {
			return &v1.Payload{Form: &v1.Payload_Data{Data: data}}
		}
		return nil
	}
	for _, r := range records {
		next := &v1.Record{
			Key: toPayload(r.Key), Value: toPayload(r.Value), Tombstone: r.Value == "", Time: timestamppb.New(r.Time()),
		}
		for _, h := range r.Headers() {
			next.Headers = append(next.Headers, &v1.Header{Key: h.Key, Value: toPayload(h.Value), Null: h.Value == ""})
		}
		out = append(out, next)
	}
	return out
}

// toKafka chooses the partitions as the Java client does.
func toKafka(t *model.Topic, records ...*model.Record) (out []*kgo.Record) {
	java := kgo.StickyKeyPartitioner(nil).ForTopic(t.Name)
	for _, r := range records {
		next := &kgo.Record{
			Topic: t.Name, Key: model.ToBytes(r.Key), Value: model.ToBytes(r.Value), Timestamp: r.Time(),
		}
		for _, h := range r.Headers() {
			next.Headers = append(next.Headers, kgo.RecordHeader{Key: h.Key, Value: model.ToBytes(h.Value)})
		}
		next.Partition = int32(java.Partition(next, max(t.Partitions, 1)))
		out = append(out, next)
	}
	return out
}

func toSeen(r client.Record) model.Seen {
	s := model.Seen{
		Key: model.ToText(r.Key, r.Key == nil), Value: model.ToText(r.Value, r.Tombstone), Time: r.Time,
		Stamp: model.Stamp{RecordID: r.ID, AppendTime: r.AppendTime}, IsMarker: r.EraseMarker,
	}
	for _, h := range r.Headers {
		s.Headers = append(s.Headers, model.Header{Key: h.Key, Value: model.ToText(h.Value, r.IsNull(h))})
	}
	if len(s.Headers) > 0 {
		s.ID = number(s.Headers[0].Value)
	}
	if r.Key == nil {
		s.Key = model.NoKey(s.ID)
	}
	return s
}

func fromKafka(records []*kgo.Record) (seen []model.Seen) {
	for _, r := range records {
		if r.Attrs.IsControl() {
			continue
		}
		native := client.Record{
			Key: r.Key, Value: r.Value, Tombstone: r.Value == nil, Time: r.Timestamp, NullHeaders: true,
		}
		for _, h := range r.Headers {
			native.Headers = append(native.Headers, client.Header(h))
		}
		s := toSeen(native)
		s.Codec = r.Attrs.CompressionType()
		s.Place = &model.Place{Partition: r.Partition, Offset: r.Offset}
		seen = append(seen, s)
	}
	return seen
}
