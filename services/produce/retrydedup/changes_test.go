package retrydedup

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/partition"
)

func TestMarkOfMisplacedKeysMovesNoRequest(t *testing.T) {
	before := partition.Topic{Count: 2, Epoch: 1, Partitioner: partition.Murmur2}
	after := before
	after.Misfits = partition.AllMisfits
	if canMove(before, after, true) {
		t.Error("a mark counts as a change of the placement, which fails the writes in progress")
	}
}
