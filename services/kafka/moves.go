package kafka

import (
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
)

// errMoved is routine, so it is neither logged nor counted as a refusal.
var errMoved = Fail(kerr.NotLeaderForPartition, "the partition has another leader: refresh the metadata")

// checkLeader returns errMoved once if this broker has forwarded the connection's requests for a
// partition for a while, and Metadata names another leader.
func (c *Call) checkLeader(t *metadata.Topic, number int32) error {
	if t.Partitions.Count == 0 || checkNumber(t, number) != nil {
		return nil
	}
	open := t.RangeAt(partition.PositionOf(number)).Open
	if open == nil {
		return nil
	}
	s := c.conn.server
	isForwarded := open.Primary() != s.cfg.Self &&
		s.viewForTopic(c.Nodes(), t.Name).Leader(t, number) != s.cfg.Self
	if c.conn.moves.IsDue(pipeline.Partition{Topic: t.UID, Number: number}, isForwarded, time.Now()) {
		return errMoved
	}
	return nil
}

// mayMove reports whether a batch can be refused without harm (INV-W10). Later batches may already
// be on their way, even if the connection looks idle.
//
// An idempotent producer must retry, and its sequences keep those batches behind this one. Any
// other producer could reorder or drop them, and one without acks would never learn of the refusal.
// The batches of a transaction are staged, and not forwarded to their partition.
func (p *produceCall) mayMove(w *write) bool {
	return w.idempotent && !p.noResponse && p.request.TransactionID == nil && p.conn.library.resendsInOrder
}
