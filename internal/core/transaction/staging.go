package transaction

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// StagingTopic is the name of the staging topic, which no client can create or use. Its shard holds
// the Table.
const StagingTopic = ".transactions"

// The staging topic has KafkaPartitions for Kafka producers, followed by NativePartitions. An open
// Kafka transaction holds all that others stage in its partition, so native ones stay apart.
const (
	KafkaPartitions  = 256
	NativePartitions = 64
)

// userPartitionQuota limits the KafkaPartitions that one user's producers occupy.
const userPartitionQuota = fairshare.Half

// ByKey stands for the partition of a batch whose records are routed by key when it is published.
const ByKey int32 = -1

// Destination is where the records of a staged batch are published.
type Destination struct {
	Topic     storage.TopicUID
	Partition int32
}

// KafkaProducer returns the producer ID under which a Kafka producer stages batches for a
// destination: its own ID, the start of the topic's UID, and the partition.
func KafkaProducer(producer int64, to Destination) (id storage.ProducerID) {
	binary.BigEndian.PutUint64(id[:], uint64(producer))
	copy(id[8:14], to.Topic[:])
	binary.BigEndian.PutUint16(id[14:], uint16(to.Partition+1))
	return id
}

// NativeOptions returns the header of a batch that an attempt stages in a partition, for one of its
// targets. An attempt sends nothing twice, so it has no producer ID that staging must remember.
func NativeOptions(attempt Identity, staging int32, target int, number int32) batch.Options {
	return batch.Options{
		Pinned: true, Slice: partition.WidestSlice(staging),
		Sequence: uint64(attempt.Producer), Epoch: uint32(target)<<16 | uint32(number+1),
	}
}

// findDestination reports false if a batch in the span does not belong to the transaction.
func (r *Record) findDestination(h *batch.Header) (_ Destination, ok bool) {
	target, number := -1, ByKey
	switch {
	case h.Kind != batch.KindData || h.Kafka == r.Native:
		// The batch is a control batch, or comes from the other kind of producer.
	case r.Native && h.Sequence == uint64(r.Producer):
		// This reverses NativeOptions.
		target, number = int(h.Epoch>>16), int32(uint16(h.Epoch))-1
	case !r.Native && h.Epoch == uint32(r.Epoch):
		// This reverses KafkaProducer. Batches of another epoch belong to another transaction or to
		// a fenced producer, and must not be published (INV-X1).
		number = int32(binary.BigEndian.Uint16(h.Producer[14:])) - 1
		target = slices.IndexFunc(r.Targets, func(t Target) bool {
			return h.Producer == KafkaProducer(r.Producer, Destination{t.Topic, number})
		})
	}
	if target < 0 || target >= len(r.Targets) || !r.Targets[target].Has(number) {
		return Destination{}, false
	}
	return Destination{r.Targets[target].Topic, number}, true
}

// MayBeFor reports false only if a staged batch has no records for a topic. Only the record of its
// transaction has the topic of a native batch, so that is unknown once the transaction has ended.
func (t *Table) MayBeFor(h *batch.Header, topic storage.TopicUID) bool {
	switch {
	case h.Kind == batch.KindControl:
		return false
	case h.Kafka:
		return bytes.HasPrefix(topic[:], h.Producer[8:14]) // see KafkaProducer
	}
	for r := range t.Unfinished("") {
		if to, found := r.findDestination(h); found {
			return to.Topic == topic
		}
	}
	return true
}

// ChoosePartition returns the staging partition for the next epoch of a Kafka producer. Sharing a
// partition slows publications and counts toward the size of transactions. In order of importance,
// it therefore avoids partitions that:
//
//  1. another user has used within an hour,
//  2. another ID of this user is using,
//  3. an idle ID of this user has, or
//  4. are not near. isNear may be nil.
func (t *Table) ChoosePartition(r *Record, now storage.Time, random uint64, isNear func(int32) bool) int32 {
	const inUse, spread = storage.Time(10e9), 16
	// A partition's cost is the sum of these weights, which are far enough apart to give that
	// order.
	const far, idle, busy, foreign = 1, 2, 1 << 20, 1 << 40
	var costs [KafkaPartitions]int64
	var isOwn [KafkaPartitions]bool
	for other := range t.All("") {
		isLongIdle := other.State == Idle && now-other.Time > hour
		if other.Native || other.ID == r.ID || isLongIdle {
			continue
		}
		n := other.Partition
		if other.Owner != r.Owner {
			costs[n] += foreign
			continue
		}
		isOwn[n] = true
		if other.State != Idle || now-other.Time < inUse {
			costs[n] += busy
		} else {
			costs[n] += idle
		}
	}
	var unused []int32
	ownCount := 0
	for n := range int32(KafkaPartitions) {
		if isOwn[n] {
			ownCount++
		} else if costs[n] == 0 {
			unused = append(unused, n)
		}
		if isNear != nil && !isNear(n) {
			costs[n] += far
		}
	}
	// Leave unused partitions for other users. A user who has reached userPartitionQuota
	// shares its own partitions instead of taking another.
	hasFairShare := ownCount > 0 && !userPartitionQuota.AllowsOneMore(ownCount, len(unused))
	if r.Owner != 0 && hasFairShare {
		for _, n := range unused {
			costs[n] = foreign - 1
		}
	}
	lowest := slices.Min(costs[:])
	if r.Stamp != 0 && costs[r.Partition] == lowest {
		return r.Partition
	}
	// Pick among the first few of the cheapest partitions. That keeps few segments open, and still
	// lets concurrent choices differ.
	var best []int32
	for n := int32(0); n < KafkaPartitions && len(best) < spread; n++ {
		if costs[n] == lowest {
			best = append(best, n)
		}
	}
	return best[random%uint64(len(best))]
}

// sequenceMask selects Kafka's base sequence, which wraps, from the sequence of a batch.
const sequenceMask = 1<<31 - 1

// Estimate predicts the offsets of a Kafka producer's records in one partition. The zero value
// knows nothing.
type Estimate struct {
	identity Identity
	serial   uint64
	first    uint64 // a sequence of the transaction
	base     int64  // the partition's end when that was staged
}

// Next returns the offset to acknowledge for a staged batch of an open transaction. It is never
// above the real one (INV-X7). readEnd returns a lower bound of the partition's end.
func (e *Estimate) Next(r *Record, h *batch.Header, duplicate bool, readEnd func() int64) int64 {
	if e.identity != r.Identity || e.serial != r.Serial { // the records of an aborted transaction take no offsets
		if duplicate { // it can be of an earlier transaction
			return readEnd()
		}
		*e = Estimate{r.Identity, r.Serial, h.Sequence, readEnd()}
	}
	if ahead := (h.Sequence - e.first) & sequenceMask; ahead <= sequenceMask/2 {
		return e.base + int64(ahead)
	}
	return readEnd()
}
