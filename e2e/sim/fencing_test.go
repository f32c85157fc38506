package sim

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// In these exercises, a transactional producer continues after another has replaced it.

// commitDelay is long enough for a successor to start.
const commitDelay = 4 * time.Second

// transactor is a transactional Kafka producer that makes its own requests.
type transactor struct {
	r         *run
	id        string
	kip890    bool
	producer  int64
	epoch     int16
	sequences map[string]int // by topic and partition
}

func (p *transactor) listVersions() *kversion.Versions {
	versions := beforeKIP890()
	if p.kip890 {
		versions.SetMaxKeyVersion(kmsg.Produce.Int16(), 12)
		versions.SetMaxKeyVersion(kmsg.EndTxn.Int16(), 5)
	}
	return versions
}

func (p *transactor) clone() *transactor {
	other := *p
	other.sequences = maps.Clone(p.sequences)
	return &other
}

// start gets a new epoch. A producer that resumes names its present one.
func (p *transactor) start(timeout time.Duration, resumes bool) error {
	req := kmsg.NewPtrInitProducerIDRequest()
	req.TransactionalID, req.TransactionTimeoutMillis = &p.id, int32(timeout.Milliseconds())
	if resumes {
		req.ProducerID, req.ProducerEpoch = p.producer, p.epoch
	}
	return request(p.r, req, func(res *kmsg.InitProducerIDResponse) []int16 {
		p.producer, p.epoch, p.sequences = res.ProducerID, res.ProducerEpoch, map[string]int{}
		return whileBusy(res.ErrorCode)
	})
}

// prepareBatch returns new records for a random partition, and a function that sends them.
func (p *transactor) prepareBatch(t *model.Topic) (_ []write, send func() error) {
	const transactional = 0x10
	r, n := p.r, int32(p.r.rng.IntN(max(t.Partitions, 1)))
	name := fmt.Sprint(t.Name, "/", n)
	var records []*model.Record
	for i := range 1 + r.rng.IntN(3) {
		records = append(records, t.Stage(fmt.Sprint(name, "/", i), r.newValue(), model.Route(n)))
	}
	if r.isOneIn(12) { // it fills a staging segment
		records[0].Value += strings.Repeat(".", segmentMaxBytes)
	}
	header := kmsg.RecordBatch{ProducerID: p.producer, ProducerEpoch: p.epoch, Attributes: transactional}
	batch := kmsg.ProduceRequestTopicPartition{Partition: n, Records: encodeBatch(header, p.sequences[name], records)}
	p.sequences[name] += len(records)
	return listWrites(t, records), func() (err error) {
		if !p.kip890 {
			err = request(r, &kmsg.AddPartitionsToTxnRequest{
				TransactionalID: p.id, ProducerID: p.producer, ProducerEpoch: p.epoch,
				Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: t.Name, Partitions: []int32{n}}},
			}, func(res *kmsg.AddPartitionsToTxnResponse) []int16 {
				return whileBusy(res.Topics[0].Partitions[0].ErrorCode)
			})
		}
		return errors.Join(err, requestWith(r, p.listVersions(), &kmsg.ProduceRequest{
			TransactionID: &p.id, Acks: -1,
			Topics: []kmsg.ProduceRequestTopic{{Topic: t.Name, Partitions: []kmsg.ProduceRequestTopicPartition{batch}}},
		}, func(res *kmsg.ProduceResponse) []int16 { return whileBusy(res.Topics[0].Partitions[0].ErrorCode) }))
	}
}

// addOffset adds an offset in partition 0 for the group with the producer's ID.
func (p *transactor) addOffset(t *model.Topic, offset int64) {
	p.r.must(request(p.r, &kmsg.AddOffsetsToTxnRequest{
		TransactionalID: p.id, ProducerID: p.producer, ProducerEpoch: p.epoch, Group: p.id,
	}, func(res *kmsg.AddOffsetsToTxnResponse) []int16 { return whileBusy(res.ErrorCode) }))
	partitions := []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: offset, LeaderEpoch: -1}}
	p.r.must(request(p.r, &kmsg.TxnOffsetCommitRequest{
		TransactionalID: p.id, ProducerID: p.producer, ProducerEpoch: p.epoch, Group: p.id, Generation: -1,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{{Topic: t.Name, Partitions: partitions}},
	}, func(res *kmsg.TxnOffsetCommitResponse) []int16 {
		return whileBusy(res.Topics[0].Partitions[0].ErrorCode)
	}))
}

// addOffsets returns a check that the offsets in some topics have moved only after a commit.
func (p *transactor) addOffsets(topics ...*model.Topic) (check func(committed bool)) {
	topics = slices.DeleteFunc(topics, isElastic)
	var before, added []int64
	for i, t := range topics {
		before = append(before, p.r.fetchOffsetsOf(p.id, t)[0].Offset)
		added = append(added, p.r.listOffsets(t, latest)[0])
		if added[i] == before[i] { // a commit would look like an abort
			added[i] = p.r.listOffsets(t, earliest)[0]
		}
	}
	// This comes last, because the ends of a topic wait for its writers that have offsets.
	for i, t := range topics {
		p.addOffset(t, added[i])
	}
	return func(committed bool) {
		want := map[bool][]int64{false: before, true: added}[committed]
		for i, t := range topics {
			if got := p.r.fetchOffsetsOf(p.id, t)[0]; got.Offset != want[i] {
				p.r.violate("offset", "a transaction has left %+v in %s, want the offset %d", got, t.Name, want[i])
			}
		}
	}
}

func (p *transactor) end(commits bool) error {
	req := &kmsg.EndTxnRequest{TransactionalID: p.id, ProducerID: p.producer, ProducerEpoch: p.epoch, Commit: commits}
	return requestWith(p.r, p.listVersions(), req, func(res *kmsg.EndTxnResponse) []int16 {
		if p.kip890 && res.ErrorCode == 0 {
			p.producer, p.epoch, p.sequences = res.ProducerID, res.ProducerEpoch, map[string]int{}
		}
		return whileBusy(res.ErrorCode)
	})
}

// checkFenced sends records that no reader may see, and requires that their commit fails.
func (p *transactor) checkFenced(t *model.Topic) {
	_, send := p.prepareBatch(t)
	_ = send() // a broker that has yet to learn of the new epoch stages them
	p.requireRefusal("a commit with an outdated epoch", p.end(true))
}

// requireRefusal requires the error of a fenced producer. With KIP-890, the previous epoch can also
// count as a retry that asks for another outcome.
func (p *transactor) requireRefusal(what string, err error) {
	contradicts := p.kip890 && errors.Is(err, kerr.InvalidTxnState)
	if !errors.Is(err, kerr.ProducerFenced) && !errors.Is(err, kerr.InvalidProducerEpoch) && !contradicts {
		p.r.violate("fencing", "for %s, %s has returned %v", p.id, what, err)
	}
}

// replaceProducer runs transactions with one ID, repeats their requests, and ends them in all ways.
func (r *run) replaceProducer(s step) string {
	r.heal(nil)
	first, removeFirst := r.createNamed(r.uniqueName("own")+"-changelog", 3, &v1.PolicySettings{})
	defer removeFirst()
	second, removeSecond := r.createOwn(number(s[2]), &v1.PolicySettings{})
	defer removeSecond()
	p := &transactor{r: r, id: first.Name, kip890: s[1] == "kip890"}
	r.must(p.start(time.Hour, false))
	former := p.clone()
	for range 5 {
		var staged []write
		for range 1 + r.rng.IntN(4) {
			t := []*model.Topic{first, second}[r.rng.IntN(2)]
			writes, send := p.prepareBatch(t)
			staged = append(staged, writes...)
			r.must(send())
			if r.isOneIn(3) {
				r.causeEvent(t, "none none pause seal reshape reshape crash")
				r.must(send())
			}
		}
		if former.epoch != p.epoch {
			former.checkFenced(staged[0].topic)
			p.requireRefusal("an abort with an outdated epoch", former.end(false))
			p.requireRefusal("a restart with an outdated epoch", former.start(time.Hour, true))
		}
		if r.isOneIn(6) { // its records must not reach the new topic
			r.must(r.delete(second.Name))
			second = r.createLike(second)
		}
		checkOffsets := func(bool) {}
		if r.isOneIn(2) {
			checkOffsets = p.addOffsets(first, second)
		}
		former = p.clone()
		how := r.choose("commit commit abort restart timeout restart-in-commit")
		commits := strings.HasSuffix(how, "commit")
		if commits {
			for _, next := range staged {
				next.topic.Send(next.record)
				next.record.Acknowledge()
			}
		}
		r.endTransaction(p, first, how)
		checkOffsets(commits)
		r.consume(first)
		r.consume(second)
	}
	r.compare(first, r.readWithKafka(first))
	return ""
}

// endTransaction ends the open transaction, and leaves p ready for the next one.
func (r *run) endTransaction(p *transactor, t *model.Topic, how string) {
	former := p.clone()
	switch how {
	case "commit", "abort":
		committed := how == "commit"
		r.must(p.end(committed))
		if err := former.clone().end(!committed); p.kip890 { // its epoch is outdated too
			p.requireRefusal("a request for the opposite outcome", err)
		} else if !errors.Is(err, kerr.InvalidTxnState) {
			r.violate("fencing", "for %s, a request for the opposite outcome has returned %v", p.id, err)
		}
		r.must(former.end(committed))
		if former.epoch != p.epoch {
			r.violate("fencing", "EndTxn has given %s the epoch %d, and its retry %d", p.id, p.epoch, former.epoch)
		}
	case "restart":
		r.must(p.start(time.Hour, r.isOneIn(2)))
		former.checkFenced(t)
	case "timeout":
		r.must(p.start(time.Second, false))
		_, send := p.prepareBatch(t)
		_ = send() // the timeout can come first
		r.awaitState(p.id, func(s v1.Transaction_State) bool { return s == v1.Transaction_IDLE })
		p.checkFenced(t)
		r.must(p.start(time.Hour, false))
	case "restart-in-commit":
		release := r.holdBriefly(operations["commit"], commitDelay)
		var commit sync.WaitGroup
		commit.Go(func() { _ = former.end(true) }) // it can be fenced before it learns of its success
		r.awaitState(p.id, func(s v1.Transaction_State) bool { return s != v1.Transaction_OPEN })
		var ends []int64
		if r.isOneIn(3) { // Kafka Streams restores its state up to these offsets
			ends = r.listOffsets(t, latest)
		}
		r.must(p.start(time.Hour, false))
		if ends != nil && !slices.Equal(ends, r.listOffsets(t, latest)) {
			r.violate("barrier", "the ends %v of %s lack a committed transaction", ends, t.Name)
		}
		r.causeEvent(t, "none crash")
		release()
		commit.Wait()
	}
}

func (r *run) awaitState(id string, isWanted func(v1.Transaction_State) bool) {
	r.await("another state of "+id, func(context.Context) error {
		got := call(r, r.client.Transactions().GetTransaction, &v1.GetTransactionRequest{Id: id}).GetTransaction()
		if !isWanted(got.GetState()) {
			return fmt.Errorf("%v", got)
		}
		return nil
	})
}

// replaceMember restarts an exactly-once pipeline whose first batch is delayed in some phase.
func (r *run) replaceMember(s step) string {
	r.heal(nil)
	t, removeInput := r.createOwn(number(s[1]), &v1.PolicySettings{})
	defer removeInput()
	output, removeOutput := r.createOwn(0, &v1.PolicySettings{})
	defer removeOutput()
	r.sendBy("transact", t, r.newRecords(t, "k0", 4, model.Native)...)
	r.writeRounds(t, 2, 0, "none reshape")
	copyAll := copyTo(output.Name, func(string) bool { return true })
	process := func(ctx context.Context, beforeCommit func()) error {
		member, err := r.client.ConsumeGroup(t.Name, nativeGroup,
			client.GroupConfig{Name: "member0", Session: sessionTimeout, ExitAtEnd: true, MaxRecords: 4})
		r.must(err)
		return member.Process(ctx, func(ctx context.Context, batch []client.Record, out *client.Output) error {
			beforeCommit()
			return copyAll(ctx, batch, out)
		})
	}
	replace := sync.OnceFunc(func() {
		r.causeEvent(t, "none none reshape")
		r.must(process(r.newContext(), func() {}))
	})
	if s[2] == "handler" {
		_ = process(r.newContext(), replace) // it may report that it was replaced
	} else {
		defer r.holdBriefly(operations[s[2]], commitDelay)()
		ctx, cancel := context.WithTimeout(r.t.Context(), time.Second)
		defer cancel()
		var predecessor sync.WaitGroup
		predecessor.Go(func() { _ = process(ctx, func() {}) })
		<-ctx.Done()
		replace()
		predecessor.Wait()
		r.world.Sleep(commitDelay) // for the held attempt
	}
	r.compare(t, model.Read{Reader: model.Group, Records: r.readCopies(output.Name)})
	return ""
}
