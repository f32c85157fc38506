package sim

import (
	"context"
	"reflect"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// transactionTimeout outlasts a failover, and ends an abandoned transaction within healLimit.
const transactionTimeout = 2 * kafkaTime

// transact writes to two topics, which can be the same. The last record can be a tombstone.
func (r *run) transact(s step) string {
	var writes []client.Write
	for _, name := range s[1:3] {
		t := r.model.Topic(name)
		records := r.newRecords(t, s[3], number(s[4]), model.Native)
		if s[5] == "tombstone" && isElastic(t) {
			records = append(records, t.Write(s[3], "", model.Native))
		}
		t.Transactional, writes = true, append(writes, client.Write{Topic: name, Records: toNative(records...)})
	}
	began := time.Now()
	r.must(r.checkTime("a transaction", began, commandTime, r.client.Transact(r.newContext(), writes...)))
	return ""
}

// transactWithKafka ends a transaction in one of several ways. No reader may see its records unless
// it was committed. Every other transactional ID has been used before.
func (r *run) transactWithKafka(s step) string {
	id := []string{"writer", r.uniqueName("writer")}[r.rng.IntN(2)]
	options := []kgo.Opt{
		kgo.TransactionalID(id),
		kgo.TransactionTimeout(transactionTimeout),
		kgo.RetryTimeout(deliveryTimeout),
	}
	if s[5] == "classic" {
		options = append(options, kgo.MaxVersions(beforeKIP890()))
	}
	k := r.newKafkaProducer(options...)
	defer k.Close()
	r.must(k.BeginTransaction())
	for _, name := range s[1:3] {
		t := r.model.Topic(name)
		records := r.newRecords(t, s[3], 4, model.Murmur2)
		r.produceAll(k, toKafka(t, records...))
		t.Transactional = true
		if s[4] != "commit" {
			for _, record := range records {
				t.Refuse(record)
			}
		}
	}
	switch s[4] {
	case "abandon":
		return ""
	case "commit", "abort":
		r.must(k.EndTransaction(r.newContext(), s[4] == "commit"))
		return ""
	case "fence":
		r.newKafkaProducer(options...).Close()
	case "operator":
		open := call(r, r.client.Transactions().GetTransaction, &v1.GetTransactionRequest{Id: id}).GetTransaction()
		call(r, r.client.Transactions().AbortTransaction, &v1.AbortTransactionRequest{Id: id, Serial: open.GetSerial()})
	}
	if k.EndTransaction(r.newContext(), kgo.TryCommit) == nil {
		r.violate("fencing", "the transaction of %s has committed after it was aborted", id)
	}
	return ""
}

// pipe copies a topic's unread records into a new one, exactly once. The copy therefore has what
// the group would have received.
func (r *run) pipe(s step) string {
	t, output := r.model.Topic(s[1]), r.uniqueName("piped")
	call(r, r.admin.CreateTopic, &v1.CreateTopicRequest{Name: output, Nonce: output, Policy: "forever"})
	member, err := r.client.ConsumeGroup(t.Name, nativeGroup,
		client.GroupConfig{Name: "member0", Session: sessionTimeout, ExitAtEnd: true, MaxRecords: number(s[2])})
	r.must(err)
	r.must(member.Process(r.t.Context(), copyTo(output, func(string) bool { return true })))
	read := model.Read{Reader: model.Group, Records: r.readCopies(output)}
	r.compare(t, read)
	t.Commit(read, true)
	r.must(r.delete(output))
	return ""
}

// copyTo returns a handler that copies the records of some keys to a topic.
func copyTo(topic string, selects func(key string) bool) func(context.Context, []client.Record, *client.Output) error {
	return func(_ context.Context, batch []client.Record, out *client.Output) error {
		for _, record := range batch {
			if selects(toSeen(record).Key) {
				record.Value = reverse(record.Value)
				out.Add(topic, record)
			}
		}
		return nil
	}
}

// readCopies returns the originals of the records that copyTo has written.
func (r *run) readCopies(topic string) []model.Seen {
	read, err := r.readAll(topic)
	r.must(err)
	for i, s := range read.Records {
		s.Value, s.Stamp = model.ToText(reverse(model.ToBytes(s.Value)), s.Value == ""), model.Stamp{}
		s.IsMarker = s.ID == 0 // a producer can copy a marker only as a plain tombstone
		read.Records[i] = s
	}
	return read.Records
}

// reverse keeps checkErasures from taking a copy for its original. An erasure does not cover the
// records of other topics, whether they are staged or published.
func reverse(value []byte) []byte {
	reversed := slices.Clone(value)
	slices.Reverse(reversed)
	return reversed
}

// commitInTransactions is consumeInKafkaGroup with transactions. It first aborts a position that
// would skip all records.
func (r *run) commitInTransactions(s step) string {
	t := r.pickTopic(s[1], isPartitioned)
	if t == nil {
		return allElastic
	}
	r.awaitIdleKafkaGroup(t)
	ends := map[int32]kgo.EpochOffset{}
	for n, end := range r.listOffsets(t, latest) {
		ends[int32(n)] = kgo.EpochOffset{Offset: end}
	}
	r.must(r.endWithOffsets(t, "", -1, ends, false))
	k := r.newKafkaMember(t.Name, kafkaGroup(t))
	defer k.CloseAllowingRebalance()
	r.pollToEnd(t, k, kafkaTime+2*sessionTimeout, func(seen []model.Seen) {
		r.must(r.process(t, model.KafkaGroup, seen, r.commitAlone(func(context.Context) error {
			member, generation := k.GroupMetadata()
			before := r.fetchOffsets(t)
			if (generation > 0 && r.endWithOffsets(t, member, generation-1, ends, true) == nil) ||
				(r.isCalm() && !reflect.DeepEqual(before, r.fetchOffsets(t))) {
				r.violate("fencing", "a transaction has accepted the offsets of an earlier generation")
			}
			return r.endWithOffsets(t, member, generation, k.UncommittedOffsets()[t.Name], true)
		})))
		k.AllowRebalance()
	})
	r.compare(t, model.Read{Reader: model.KafkaGroup})
	return ""
}

// endWithOffsets runs a transaction that has only offsets, by the rules before KIP-890.
func (r *run) endWithOffsets(
	t *model.Topic, member string, generation int32, offsets map[int32]kgo.EpochOffset, commit bool,
) error {
	const id = "offsets"
	var who *kmsg.InitProducerIDResponse
	start := kmsg.NewPtrInitProducerIDRequest()
	start.TransactionalID, start.TransactionTimeoutMillis = new(id), int32(transactionTimeout.Milliseconds())
	r.must(request(r, start, func(res *kmsg.InitProducerIDResponse) []int16 {
		who = res
		return whileBusy(res.ErrorCode)
	}))
	r.must(request(r, &kmsg.AddOffsetsToTxnRequest{
		TransactionalID: id, ProducerID: who.ProducerID, ProducerEpoch: who.ProducerEpoch, Group: kafkaGroup(t),
	}, func(res *kmsg.AddOffsetsToTxnResponse) []int16 { return whileBusy(res.ErrorCode) }))
	var all []kmsg.TxnOffsetCommitRequestTopicPartition
	for n := range int32(t.Partitions) {
		if at, found := offsets[n]; found {
			all = append(all,
				kmsg.TxnOffsetCommitRequestTopicPartition{Partition: n, Offset: at.Offset, LeaderEpoch: -1})
		}
	}
	var refusal error
	for partitions := range slices.Chunk(all, max(1, len(all)-1)) { // the second call adds to the first
		if refusal != nil {
			break
		}
		refusal = request(r, &kmsg.TxnOffsetCommitRequest{
			TransactionalID: id, ProducerID: who.ProducerID, ProducerEpoch: who.ProducerEpoch, Group: kafkaGroup(t),
			MemberID: member, Generation: generation,
			Topics: []kmsg.TxnOffsetCommitRequestTopic{{Topic: t.Name, Partitions: partitions}},
		}, func(res *kmsg.TxnOffsetCommitResponse) (codes []int16) {
			for _, p := range res.Topics[0].Partitions {
				codes = append(codes, whileBusy(p.ErrorCode)...)
			}
			return codes
		})
	}
	for i := 0; i < len(all) && refusal == nil; i++ {
		if p := r.fetchOffsets(t)[all[i].Partition]; p.ErrorCode != kerr.UnstableOffsetCommit.Code {
			r.violate("barrier", "an open transaction has an offset of %s, but OffsetFetch returns %+v", t.Name, p)
		}
	}
	p := &transactor{r: r, id: id, producer: who.ProducerID, epoch: who.ProducerEpoch}
	err := p.end(commit)
	if refusal != nil && err != nil {
		err = p.end(false)
	}
	r.must(err)
	return refusal
}

// whileBusy makes request repeat a call that Kafka's producers repeat too.
func whileBusy(code int16) []int16 {
	if code == kerr.ConcurrentTransactions.Code {
		code = kerr.CoordinatorLoadInProgress.Code
	}
	return []int16{code}
}
