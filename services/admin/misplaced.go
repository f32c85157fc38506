package admin

import (
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

func nameFittingPartitioner(t *metadata.Topic) string {
	if p, found := t.Partitions.FindFitting(); found && t.Partitions.HasMisplacedKeys() {
		return p.String()
	}
	return ""
}

// warnOfMisplacedKeys returns a warning that says which partitioner to name, or none. No Kafka
// client has xxhash, so a user who names it has accepted that the topic's writers differ.
func warnOfMisplacedKeys(t *metadata.Topic) []string {
	p := t.Partitions
	isAccepted := p.Partitioner == partition.XXHash && p.Choice == partition.Chosen
	if !p.HasMisplacedKeys() || isAccepted {
		return nil
	}
	return []string{p.DescribeMisplaced(t.Name)}
}
