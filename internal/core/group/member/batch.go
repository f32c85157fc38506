package member

import "github.com/malachilog/malachi/storage"

// BatchLimits say when gathered items are handed to the application.
type BatchLimits struct {
	Items int
	Wait  storage.Time // since the first item
	// OnePage ends a batch with its page.
	OnePage bool
}

// gathering is a batch that the application has not processed yet. It can span pages.
type gathering struct {
	items   int
	full    bool
	onePage bool
	due     storage.Time
	end     Mark // becomes the processed position when the application has finished the batch
}

// Gather adds the page's next item to the batch. In a Deliver step, it replaces MarkDelivered and
// EndDelivery.
func (s *State) Gather(item Item, now Clock, limits BatchLimits) {
	b := &s.batch
	if b.items == 0 {
		b.end, b.due = s.processed.clone(), now.Monotonic+min(limits.Wait, maxBatchWait)
	}
	b.items++
	b.full = b.items >= limits.Items
	b.onePage = limits.OnePage
	b.end.advance(item, s.fetched)
}

// maxBatchWait is about 146 years, and keeps a deadline from overflowing.
const maxBatchWait = storage.Time(1 << 62)

// Gathered is the number of items in the batch. When it returns to 0, the driver must drop them.
func (s *State) Gathered() int { return s.batch.items }

// BatchEnd is the position after the batch, for a transaction that commits it. It is read-only.
func (s *State) BatchEnd() Mark { return s.batch.end }

// isBatchDue reports whether the batch must be delivered. A rebalance cannot wait for it to fill.
func (s *State) isBatchDue(now Clock) bool {
	b := &s.batch
	isComplete := b.full || (b.onePage && !s.inPage)
	cannotWait := now.Monotonic >= b.due || s.urgent || s.atEnd
	return b.items > 0 && (isComplete || cannotWait)
}
