package kafka

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxEstimates limits the partitions of producers whose offsets a broker predicts.
const maxEstimates = 1 << 16

type estimateKey struct {
	producer int64
	to       transaction.Destination
}

// estimates is a cache. After a miss, the estimated offsets start again at the partition's end.
type estimates struct {
	mu    sync.Mutex
	byKey lru.Map[estimateKey, transaction.Estimate]
}

func (e *estimates) load(key estimateKey) transaction.Estimate {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.byKey.Get(key)
}

func (e *estimates) store(key estimateKey, estimate transaction.Estimate) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.byKey.Put(key, estimate)
	if e.byKey.Len() > maxEstimates {
		e.byKey.RemoveOldest()
	}
}

func (w *write) destination() transaction.Destination {
	if w.target.Partitions.Count == 0 {
		return transaction.Destination{Topic: w.target.UID, Partition: transaction.ByKey}
	}
	return transaction.Destination{Topic: w.target.UID, Partition: w.response.Partition}
}

// stageBatches stages the writes of a transactional Produce request that have no error yet.
func (p *produceCall) stageBatches(ctx context.Context, space *workspace, all []*write) {
	s, req := p.server, p.request
	var identity transaction.Identity
	writes := slices.DeleteFunc(slices.Clone(all), func(w *write) bool {
		producer, epoch, ok := records.ReadTransactional(w.batch)
		if sender := IdentityOf(producer, epoch); ok && w.err == nil && sender == cmp.Or(identity, sender) {
			identity = sender
			return false
		}
		w.err = cmp.Or(w.err, Fail(kerr.InvalidRecord, "a request with a transactional ID needs transactional "+
			"batches of one producer"))
		return true
	})
	if len(writes) == 0 {
		return
	}
	r, err := s.findTransaction(ctx, p.Call, req, identity, writes)
	if err == nil {
		topics := make([]storage.TopicUID, len(writes))
		for i, w := range writes {
			topics[i] = w.target.UID
		}
		err = s.deps.Transactions.ConfirmPartitions(ctx, &r, slices.Compact(topics))
	}
	if err == nil {
		err = s.deps.Transactions.CheckRoom(&r)
	}
	if err == nil {
		err = p.stageInto(ctx, space, &r, writes, len(all))
	}
	err = p.CodeTransaction(ctx, *req.TransactionID, err, kerr.InvalidProducerEpoch, kerr.NotEnoughReplicas)
	for _, w := range writes {
		w.err = cmp.Or(w.err, err)
	}
}

// findTransaction returns the open transaction that has the partitions of the writes. It uses their
// cached topics only if the transaction has named those already.
func (s *Server) findTransaction(
	ctx context.Context, c *Call, req *kmsg.ProduceRequest, identity transaction.Identity, writes []*write,
) (r transaction.Record, err error) {
	id, coordinator := *req.TransactionID, s.deps.Transactions.Coordinator
	if err := c.AuthorizeTransaction(ctx, id); err != nil {
		return r, err
	}
	cached := coordinator.CachedTable().Find(id)
	// The first attempt may use cached topics. A final error must not come from a stale cache, so
	// it causes a second attempt with linearizable reads (INV-W4).
	for _, fresh := range []bool{false, true} {
		addition := transaction.Addition{Begins: req.Version >= implicitProduceVersion, IsNear: s.isNearStaging}
		// Each run of writes to one topic becomes one target.
		for start, end := 0, 0; start < len(writes); start = end {
			var numbers []int32
			for end = start; end < len(writes) && writes[end].topic == writes[start].topic; end++ {
				numbers = append(numbers, writes[end].response.Partition)
			}
			t := writes[start].target
			// The cache could have a deleted topic of the same name, whose records the publication
			// would skip. A topic that this transaction has named was already read.
			if fresh || cached.Identity != identity || cached.FindTarget(t.UID) == nil {
				if t, err = s.ReadTopic(ctx, t.Name); err != nil {
					return r, err
				}
			}
			for _, w := range writes[start:end] {
				w.target = t
			}
			target, err := s.prepareTarget(ctx, t, numbers)
			if err != nil {
				return r, err
			}
			addition.Targets = append(addition.Targets, target)
		}
		if r, err = coordinator.Add(ctx, id, identity, addition); err == nil || isTransient(err) {
			break
		}
	}
	return r, err
}

// isNearStaging reports whether this broker is, or is likely to become, the primary of a staging
// partition.
func (s *Server) isNearStaging(number int32) bool {
	t, ok := s.deps.ControlPlane.CachedTopic(transaction.StagingTopic)
	if !ok {
		return false
	}
	if open := t.RangeAt(partition.PositionOf(number)).Open; open != nil {
		return open.Primary() == s.cfg.Self
	}
	return s.Nodes().Leader(t, number) == s.cfg.Self
}

// stageInto lets the connection's next request overlap this one if it stages all its sent batches.
func (p *produceCall) stageInto(
	ctx context.Context, space *workspace, r *transaction.Record, all []*write, sent int,
) error {
	s := p.server
	var writes []*write
	var batches [][]byte
	var headers []batch.Header
	for _, w := range all {
		producer := transaction.KafkaProducer(r.Producer, w.destination())
		space.convert(w, records.Target{Pinned: true, Partition: r.Partition, StagedBy: producer})
		if w.err == nil {
			w.err = s.validateStaged(ctx, w)
		}
		if w.err == nil {
			h, _ := batch.ParseHeader(w.batch) // the importer has built it
			writes, batches, headers = append(writes, w), append(batches, w.batch), append(headers, h)
		}
	}
	p.finishConversion(space)
	if len(batches) == sent {
		p.allowOverlap(1)
	}
	// All staged batches of a connection stay in order, so they count as one partition.
	order := batchOrder{overlap: &p.conn.overlap, request: p.turn}
	results, err := s.deps.Transactions.Stage(ctx, batches, &order)
	for _, w := range writes {
		w.order = order
	}
	_ = p.conn.overlap.awaitTurn(p.turn) // an estimate continues the previous one
	for i := range results {
		if w := writes[i]; results[i].Err != nil {
			w.err = results[i].Err
		} else if w.target.Partitions.Count > 0 {
			w.response.BaseOffset = s.estimateOffset(ctx, r, w, &headers[i], &results[i])
		}
	}
	return err
}

// validateStaged accepts the retry of a staged batch, because a commit would publish that batch.
func (s *Server) validateStaged(ctx context.Context, w *write) error {
	refusal := s.deps.Produce.ValidateBatch(ctx, w.target, w.batch, w.sentBytes)
	if refusal == nil {
		return nil
	}
	return s.deps.Transactions.ConfirmRefusal(ctx, w.batch, refusal)
}

func (s *Server) estimateOffset(
	ctx context.Context, r *transaction.Record, w *write, h *batch.Header, staged *produce.Result,
) int64 {
	key := estimateKey{r.Producer, w.destination()}
	estimate := s.estimates.load(key)
	offset := estimate.Next(r, h, staged.Duplicate, func() int64 {
		ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
		defer cancel()
		end, _ := askForEnd(ctx, w.target.Partition(key.to.Partition), s.deps.Replicas.Committed) // or a lower one
		return end
	})
	s.estimates.store(key, estimate)
	return offset
}
