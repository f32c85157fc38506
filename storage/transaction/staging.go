package transaction

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/internal/fairshare"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/partition"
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
	case r.Native && h.Sequence == uint64(r.Producer):
		target, number = int(h.Epoch>>16), int32(uint16(h.Epoch))-1
	case !r.Native && h.Epoch == uint32(r.Epoch):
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

// ChoosePartition returns the staging partition for the next epoch of a Kafka producer. Sharing one
// slows publications and counts toward the size of transactions, so it avoids the partitions that
// other users have used within an hour, then those that are in use, then those of idle IDs,
// and then those that are not near. A user that has reached userPartitionQuota shares its own
// partitions instead of taking unused ones. isNear may be nil.
func (t *Table) ChoosePartition(r *Record, now storage.Time, random uint64, isNear func(int32) bool) int32 {
	const inUse, spread = storage.Time(10e9), 16
	const far, idle, busy, foreign = 1, 2, 1 << 20, 1 << 40
	var costs [KafkaPartitions]int64
	var own [KafkaPartitions]bool
	for other := range t.All("") {
		if other.Native || other.ID == r.ID || (other.State == Idle && now-other.Time > hour) {
			continue
		}
		n := other.Partition
		if other.Owner != r.Owner {
			costs[n] += foreign
			continue
		}
		own[n] = true
		if other.State != Idle || now-other.Time < inUse {
			costs[n] += busy
		} else {
			costs[n] += idle
		}
	}
	var unused []int32
	held := 0
	for n := range int32(KafkaPartitions) {
		if own[n] {
			held++
		} else if costs[n] == 0 {
			unused = append(unused, n)
		}
		if isNear != nil && !isNear(n) {
			costs[n] += far
		}
	}
	if r.Owner != 0 && !userPartitionQuota.AllowsOneMore(held, len(unused)) && held > 0 {
		for _, n := range unused {
			costs[n] = foreign - 1
		}
	}
	lowest := slices.Min(costs[:])
	if r.Stamp != 0 && costs[r.Partition] == lowest {
		return r.Partition
	}
	var best []int32 // few, so that few segments are open, but enough for concurrent choices to differ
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
	who    Identity
	serial uint64
	first  uint64 // a sequence of the transaction
	base   int64  // the partition's end when that was staged
}

// Next returns the offset to acknowledge for a staged batch of an open transaction. It is never
// above the real one (INV-X7). readEnd returns a lower bound of the partition's end.
func (e *Estimate) Next(r *Record, h *batch.Header, duplicate bool, readEnd func() int64) int64 {
	if e.who != r.Identity || e.serial != r.Serial { // the records of an aborted transaction take no offsets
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
