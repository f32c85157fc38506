package producers

import (
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestMarkFromTheFutureExpiresNoProducer(t *testing.T) {
	table := NewTable()
	table.addMark(storage.ProducerID{1}, Mark{Location: Location{AppendTime: 24 * idleExpiry}})
	for i := range 2 * minInheritedMarks {
		table.addMark(storage.ProducerID{2, byte(i), byte(i >> 8)}, Mark{Location: Location{AppendTime: 1}})
	}
	if got := Join(storage.Slice{}, table, NewTable()).Len(); got != table.Len() {
		t.Errorf("%d of %d marks were inherited", got, table.Len())
	}
}
